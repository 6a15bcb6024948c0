-- Finishing tasks, and ending deliveries by a settle or an expired lease. Port of sql/operations/settle.py and
-- leases.py. _rules/lease.py explains which expiries consume an attempt.
--
-- done:<q>             ZSET of the ids of finished tasks, by the end of their retention, or at HELD until they are
--                      reported (_stores/common/aborted.py), or at KEPT while they have a pending ending
-- endings              ZSET of the pending endings of the kind "links" (values/endings.py), by the time of the end.
--                      A member is "id:serial:queue"
-- orders               ZSET of the pending endings of the kind "order", by their next check. Members as above
-- deaths:<q>           ZSET of the pending endings of the kind "death", by the end of their leases. Members as above
-- reports:<q>          exists while the hook `aborted` is declared for the queue
-- dead:<q>             ZSET of the ids of dead letters, by the time of failure
-- failures:<q>         ZSET of "id:time" for each member of `dead`, by a hash of its customer (failure_index.py)
-- leases:<q>           ZSET of lease members (format.lua), by expiry time
-- key:<len>:<q>:<key>  an idempotency key: "task id\ncontent digest\nexpiry time, or nothing"
-- keys:<q>             ZSET of the keys that have a TTL, by expiry time
--
-- @export DAY delete endings expire finish finish_operation hand_back reap release set_lease steps task_key

local DAY = 86400000000 -- the default retention of a success
local steps = {ended = {}} -- see steps.lua; `ended` has the workflow steps that this call finished
resets[#resets + 1] = function()
  if steps.ended[1] then steps.ended = {} end
end
local task_key = {UNTIL_STARTED = 8e15} -- the expiry time of a key that a claim releases (common/debouncing.py)
local endings = {KEPT = 8e15 - 1, DEATH_LEASE = 10000000, ORDER_LEASE = 60000000, HOLD_RECHECK_DELAY = 60000000}
local crashes -- the fields of each task that this call has made FAILED by ending its lease (_stores/crashes.py)
resets[#resets + 1] = function() crashes = nil end

-- Append the list of crashes to a script's reply, if there are any.
function endings.with_crashes(reply)
  reply[#reply + 1] = crashes
  return reply
end

local MAX_BLAMED, MAX_EXPIRIES = 10, 100
local DIED = '"the worker died or froze: its lease ended"'
local SKIPPED = '"an operator skipped it"'
local OUT_OF_TIME = '"its time was up before an attempt succeeded"'
local REPORT, HELD = '"taskmq:report"', 8e15
local FIRST, LAST = 5, 20 -- how many of the first and last failed attempts a history keeps
local LEASES = 500 -- how many unexpired leases are read to find the first task of each group

-- ── idempotency keys and finishing ──

function task_key.name(name, key) return object_key('key', name, key) end

local written_keys = {} -- the keys that this call has written; false if released
resets[#resets + 1] = function()
  if next(written_keys) then written_keys = {} end
end

-- Return the id of the task that holds a key, its content digest, and the key's expiry time. The id is nil if the key
-- has expired.
function task_key.holder(name)
  local stored_key = written_keys[name]
  if stored_key == nil then stored_key = redis.call('GET', name) end
  if not stored_key then return nil end
  local id, digest, until_us = match(stored_key, '^([^\n]*)\n([^\n]*)\n(%d*)$')
  until_us = tonumber(until_us)
  if until_us and until_us <= now then id = nil end
  return id, digest, until_us
end

-- Return whether two lists of digests have one in common.
function task_key.alike(digests, others)
  for digest in gmatch(others, '%x+') do
    if string.find(digests, digest, 1, true) then return true end
  end
  return false
end

-- Return the customer in a record, or in the producer's part of one.
function task_key.customer_in(text)
  local texts = match(text, pattern.LINE_3)
  return match(texts, pattern.CUSTOMER) or match(texts, pattern.PARALLEL_PARTITION)
end

-- Return whether a key's holder belongs to another customer. `text` is the holder's record, if it is not stored yet.
function task_key.has_other_customer(holder, customer, text)
  text = text or redis.call('GET', shared_prefix .. 't:' .. holder)
  return (text and task_key.customer_in(text) or customer) ~= customer
end

function task_key.hold(queue, key, id, digest, until_us)
  local name = task_key.name(queue.name, key)
  local _, _, old_expiry = task_key.holder(name)
  written_keys[name] = id .. '\n' .. digest .. '\n' .. (until_us and int_text(until_us) or '')
  write('SET', name, written_keys[name])
  if until_us and until_us ~= task_key.UNTIL_STARTED then
    zadd(queue_set(queue, 'keys'), key, until_us)
  elseif old_expiry then
    zrem(queue_set(queue, 'keys'), key)
  end
end

-- Release a task's key, and save its digest in the task for a replay. `is_deleted` means that the record is being
-- deleted, which a key with a TTL outlives.
function task_key.free(task, is_deleted)
  local key = task.texts.key
  if not key or (is_deleted and task.numbers.key_life == 2) then return end
  local name = task_key.name(task.texts.queue, key)
  local id, digest = task_key.holder(name)
  if id == task.id then
    if task.numbers.key_life == 2 then zrem(queue_set(load_queue(task.texts.queue), 'keys'), key) end
    written_keys[name] = false
    write('DEL', name)
    set_text(task, 'digest', digest)
  end
end

-- Let a task's key last for its whole TTL (KEEPS_KEY in _rules/endings.py).
function task_key.keep(task)
  write('HSET', shared_prefix .. 'values:' .. task.id, 'task:keeps_key', '{"value":true}')
end

function task_key.is_kept(task)
  return task.numbers.key_life == 2 and redis.call('HGET', shared_prefix .. 'values:' .. task.id, 'task:keeps_key')
end

-- Give a replayed task its key back, unless another task has taken the key since.
function task_key.take(queue, task)
  local digest = task.texts.digest
  if digest and task.numbers.key_life ~= 2 and not task_key.holder(task_key.name(queue.name, task.texts.key)) then
    task_key.hold(queue, task.texts.key, task.id, digest)
    set_text(task, 'digest', nil)
  end
end

-- Mark a failed debounced task whose key a newer call has taken (SUPERSEDED_MARK in common/debouncing.py).
function task_key.supersede(id, successor_id)
  write('HSET', shared_prefix .. 'values:' .. id, 'task:superseded', '{"value":"' .. successor_id .. '"}')
end

-- Return whether a queue's latest failure is in `failures`, or there is none.
function endings.is_latest_failure_indexed(name)
  local latest = redis.call('ZRANGE', queue_key('dead', name), '-1', '-1', 'WITHSCORES')
  return not latest[1] or redis.call('ZSCORE', queue_key('failures', name), latest[1] .. ':' .. int_text(latest[2] + 0))
end

local function add_failure(queue, task)
  zadd(queue_set(queue, 'dead'), task.id, now)
  if queue.indexes_failures == nil then queue.indexes_failures = endings.is_latest_failure_indexed(queue.name) end
  if not queue.indexes_failures then return end
  local customer, hash = task.texts.customer or '', 0 -- port of _hash_of in failure_index.py
  for i = 1, #customer do hash = (hash * 256 + byte(customer, i)) % 4294967291 end
  zadd(queue_set(queue, 'failures'), task.id .. ':' .. int_text(now), hash)
end

function endings.remove_failure(queue, task)
  zrem(queue_set(queue, 'dead'), task.id)
  zrem(queue_set(queue, 'failures'), task.id .. ':' .. int_text(task.numbers.finished_at))
end

local function delete(queue, task)
  task.deleted = true
  change(task)
  zrem(queue_set(queue, 'done'), task.id)
  if task.state == 'F' then endings.remove_failure(queue, task) end
  task_key.free(task, true)
end

-- Return the retention of a task that has failed, was cancelled or has expired.
local function retention_without_success(task)
  return task.state == 'F' and tonumber(task.texts.failed_retention) or task.numbers.retention or 7 * DAY
end

local function holds_partition(queue, task)
  return task.state == 'F' and task.texts.partition and get_partition(queue, task.texts.partition).held_by == task.id
end

local function has_steps(task) return string.find(task.text, '"returned":{"workflow":"', task.body, true) end

local function has_children(task)
  return task.epoch > 0 and redis.call('HGET', shared_prefix .. 'values:' .. task.id, 'task:children')
end

-- Return whether a finished task's job may still need its record (Store.take_retired_ids), which holds no partition.
function endings.is_job_record(queue, task)
  return ((task.state ~= 'S' and has_steps(task)) or (task.state == 'F' and as_text.has_parent(task.text))
    or has_children(task)) and not holds_partition(queue, task)
end

-- Delete a task whose retention has ended, unless it holds its partition. Returns whether it was deleted.
function endings.end_retention(queue, task)
  if not holds_partition(queue, task) then
    delete(queue, task)
    return true
  end
  set(task, 'delete_at', now + endings.HOLD_RECHECK_DELAY)
  zadd(queue_set(queue, 'done'), task.id, task.numbers.delete_at)
  if retention_without_success(task) == 0 then task_key.free(task, true) end
  change(task)
  return false
end

function endings.has_aborted_hook(queue)
  if queue.reports == nil then queue.reports = redis.call('EXISTS', queue_key('reports', queue.name)) == 1 end
  return queue.reports
end

-- Return whether an aborted task must be reported. Port of aborted.is_reportable.
local function must_report(queue, task)
  if string.find(task.texts.tags or '', REPORT, 1, true) then return true end
  return (not is_step(task.id) or sub(task.id, -6) == '000000') and endings.has_aborted_hook(queue)
end

-- Return whether a failure may hold the task's partition. Port of can_hold in _rules/endings.py.
function endings.can_hold(task)
  local code = task.texts.partition or ''
  return sub(code, 1, 1) == '!' and not (match(code, '^!debounce:') or match(code, '^!schedule:'))
end

-- Return whether a task's handler may have been called. Port of _has_started in sql/operations/ending_facts.py.
local function has_started(task)
  local numbers = task.numbers
  if task.epoch == 0 then return false end
  if task.attempts > 0 or numbers.expiries or numbers.retry_at then return true end
  return not (task.is_handed_back and task.epoch == 1)
    and (not numbers.expires_at or numbers.expires_at == numbers.deadline_at)
end

-- Port of envelope.is_replaceable.
local function is_replaceable(task)
  return find(task.text, '"has_cancel_intent":true', task.body, true)
    and not find(task.text, '"is_marked_later":true', task.body, true)
end

-- Decide what an unsuccessful ending does. `outcome` is line 5 of the record. Port of _rules/endings.py.
function endings.effects_of(queue, task, state, outcome)
  local key, key_ends_with_task = task.texts.key, task.numbers.key_life == 1
  if state == 'E' and task.attempts > 0 and task.state ~= 'D' and endings.can_hold(task) and not has_steps(task)
    and not redis.call('HGET', shared_prefix .. 'values:' .. task.id, 'suspended')
  then
    state, outcome = 'F', '"reason":"expired","error":' .. OUT_OF_TIME
  end
  if state ~= 'F' then -- with an outcome, the task was moved to another store
    local frees_key = key and (key_ends_with_task
      or not (outcome or has_started(task) or has_steps(task) or is_replaceable(task) or task_key.is_kept(task)))
    return {state = state, outcome = outcome, frees_key = frees_key, is_aborted = not outcome}
  end
  local function has_error(text) return find(outcome, ',"error":' .. text, 1, true) end
  local is_debounced = key and byte(key) == 31 -- DEBOUNCE_MARK in _model/validation.py
  return {
    state = state, outcome = outcome, is_debounced = is_debounced,
    frees_key = key_ends_with_task and not (is_debounced and has_started(task)),
    holds_order = queue.hold and endings.can_hold(task) and not match(outcome, '^"reason":"deadlock"')
      and not has_error(SKIPPED),
    is_aborted = has_error(DIED) or has_error(SKIPPED) or has_error(OUT_OF_TIME)
  }
end

-- ── pending endings ──

-- Return the key of the set that has a queue's entries of a kind.
function endings.key(kind, name)
  if kind == 'death' then return queue_key('deaths', name) end
  return shared_prefix .. (kind == 'links' and 'endings' or 'orders')
end

-- Return the set and the member of the entry of this kind that a task's latest ending may have.
local function entry_of(task, kind)
  local serial, name = kind == 'death' and task.epoch or task.numbers.replays or 0, task.texts.queue
  return zset(endings.key(kind, name)), task.id .. ':' .. int_text(serial) .. ':' .. name
end

local function is_pending(task, kind)
  local entries, member = entry_of(task, kind)
  return not entries.removed[member] and redis.call('ZSCORE', entries.key, member)
end

-- Return the score in `done` of a finished task that is not waiting to be reported.
function endings.deletion_time(task)
  local is_kept = is_pending(task, 'links') or is_pending(task, 'death') or is_pending(task, 'order')
  return is_kept and endings.KEPT or task.numbers.delete_at
end

-- Return whether other tasks depend on an ending. Port of endings.has_links.
local function has_links(task, state, outcome, ignores_parent)
  if state == 'C' and outcome then return false end -- it was moved to another store
  local is_failed_step = state == 'F' and is_step(task.id) and sub(task.id, -6) ~= '000000'
  if not ignores_parent and (is_failed_step or as_text.has_parent(task.text)) then return true end
  return (state == 'C' or state == 'E') and (has_steps(task) or has_children(task))
end

-- Add a pending ending, and return the score that keeps the task's record.
local function add_ending(task, kind, due)
  local entries, member = entry_of(task, kind)
  zadd(entries, member, due)
  return endings.KEPT
end

-- Change the time at which an entry is due, unless it has been finished.
function endings.postpone(task, kind, due)
  if is_pending(task, kind) then add_ending(task, kind, due) end
end

local function finish(queue, task, state, outcome, reports_death)
  local effects = state ~= 'S' and endings.effects_of(queue, task, state, outcome)
  if effects then
    state, outcome = effects.state, effects.outcome
    if effects.holds_order then
      local order = get_partition(queue, task.texts.partition)
      order.held_by = task.id
      touch(queue, order)
    end
  end
  if is_step(task.id) then
    steps.ended[#steps.ended + 1] = {id = task.id, succeeded = state == 'S', life = task.numbers.replays or 0}
  end
  task.state = state
  set(task, 'finished_at', now)
  local retention = state == 'S' and (task.numbers.retention or DAY) or retention_without_success(task)
  local delete_at = now + retention
  set(task, 'delete_at', delete_at)
  if outcome then task.outcome = outcome end
  count(queue, 'h' .. int_text(task.spec), -1)
  if has_links(task, state, outcome) then delete_at = add_ending(task, 'links', now) end
  if task.numbers.keeps_partition and has_links(task, state, outcome, true) then
    add_ending(task, 'order', 0)
    block(queue, get_partition(queue, task.texts.partition), now + endings.ORDER_LEASE, task.seq)
  end
  if reports_death then delete_at = add_ending(task, 'death', now + endings.DEATH_LEASE) end
  if effects and effects.is_aborted and must_report(queue, task) then delete_at = HELD end
  if effects and effects.is_debounced and not effects.frees_key and retention > 0 then
    local holder_id = task_key.holder(task_key.name(queue.name, task.texts.key))
    if holder_id ~= task.id then task_key.supersede(task.id, holder_id or '') end
  end
  if effects and effects.frees_key or not effects and task.numbers.key_life == 1 then
    task_key.free(task)
  elseif retention == 0 and delete_at > now then -- the key ends with the record's retention, although that is kept
    task_key.free(task, true)
  end
  zadd(queue_set(queue, 'done'), task.id, delete_at)
  if state == 'F' then add_failure(queue, task) end
  change(task)
  if delete_at <= now then endings.end_retention(queue, task) end
end

-- Return the state that a cancel request or a passed deadline forces on an unsuccessful task, if any.
function endings.forced_state(task)
  if task.cancel then return 'C' end
  if task.numbers.deadline_at and task.numbers.deadline_at <= now then return 'E' end
end

-- ── failed attempts ──

function endings.log_attempt(task, kind, error_json, traceback, again_at)
  local log = task.log
  if log == nil then log = redis.call('GET', shared_prefix .. 'log:' .. task.id) or '' end
  local lines = {}
  for line in gmatch(log, '[^\n]+') do lines[#lines + 1] = line end
  local newest = lines[#lines]
  if newest then
    local from = string.find(newest, ',"traceback":', 1, true)
    if from then lines[#lines] = sub(newest, 1, from - 1) .. '}' end
  end
  lines[#lines + 1] =
    '{"attempt":' .. int_text(task.attempts) .. ',"epoch":' .. int_text(task.epoch) .. ',"ended_at":' .. int_text(now)
    .. ',"outcome":"' .. kind .. '"' .. (task.started_at and ',"started_at":' .. int_text(task.started_at) or '')
    .. (task.worker ~= '' and ',"worker":' .. task.worker or '')
    .. (again_at and ',"again_at":' .. int_text(again_at) or '')
    .. (error_json ~= '' and ',"error":' .. error_json or '')
    .. (traceback ~= '' and ',"traceback":' .. traceback or '') .. '}'
  if #lines > FIRST + LAST then table.remove(lines, FIRST + 1) end
  task.log = concat(lines, '\n')
  task.logged = true
  change(task)
end

-- ── deliveries ──

local function set_lease(queue, task, until_us)
  task.lease_until = until_us
  zadd(queue_set(queue, 'leases'), lease_member.of_task(task), until_us)
  falls_due(queue, until_us)
  change(task)
end

-- Release a running task's lease and slots.
local function release(queue, task, partition)
  zrem(queue_set(queue, 'leases'), lease_member.of_task(task))
  task.lease_until = nil
  queue.started = queue.started - 1
  if not partition.plain then
    ordered.drop_running(partition, ready_member(task))
    partition_settings.end_run(queue, partition, task)
    touch(queue, partition)
  end
  if queue.max_running then wake(queue.name, 1) end
  local key = limit_of(task)
  if key then limits.release(key) end
  change(task)
end

-- Return a claimed task that never started to its ready list, without consuming an attempt.
local function hand_back(queue, task, partition)
  release(queue, task, partition)
  local end_state = endings.forced_state(task)
  if end_state then
    task.is_handed_back = true
    finish(queue, task, end_state)
  else
    make_ready(queue, task, partition)
  end
end

-- ── expired leases ──

-- Count one expired lease. `guessed` means that the task is assumed to have started, which never applies to a last
-- attempt (_rules/lease.py).
local function count_expiry(queue, task, partition, guessed)
  release(queue, task, partition)
  set(task, 'expiries', (task.numbers.expiries or 0) + 1)
  if task.started or (guessed and task.attempts + 1 < (task.numbers.max_attempts or 3)) then
    set(task, 'blamed', (task.numbers.blamed or 0) + 1)
    task.attempts = task.attempts + 1
    set(task, 'expires_at', task.numbers.deadline_at)
    endings.log_attempt(task, 'lease expired', '', '')
  end
  local reason
  if task.attempts >= (task.numbers.max_attempts or 3) then
    reason = '"max_attempts"'
  elseif (task.numbers.blamed or 0) >= MAX_BLAMED or task.numbers.expiries >= MAX_EXPIRIES then
    reason = '"poison"'
  end
  local end_state = endings.forced_state(task)
  if end_state then
    finish(queue, task, end_state)
  elseif reason then
    crashes = crashes or {}
    crashes[#crashes + 1] = {task.id, queue.name, task.texts.handler, sub(reason, 2, -2)}
    finish(queue, task, 'F', '"reason":' .. reason .. ',"error":' .. DIED)
  else
    make_ready(queue, task, partition)
  end
end

-- Charge the cost that a run has stored before its lease expired.
local function charge_lost_run(queue, task)
  local customer, budget = get_partition(queue, partition_code(task)), limits.budget_of(task)
  local cost = (customer.is_metered or budget) and limits.partition_budget.stored_cost(task)
  if not cost then return end
  local key_amount, customer_amount = limits.partition_budget.amounts(task, cost)
  if budget then limits.charge_lost_run(task, budget, key_amount) end
  if customer.is_metered then limits.partition_budget.charge(queue, customer, customer_amount) end
end

-- Reap a task whose lease has expired. In an ordered partition, the rest of its run returns too: expired leases are
-- counted, and the other tasks are handed back. Of a long run, one call returns only the last tasks, and the partition
-- waits until all are back. Returns whether this task was among them.
local function lose(queue, task, guessed)
  time_share.record_duration(queue, task, nil)
  limits.partition_rate.remove_deferral(get_partition(queue, partition_code(task)), task.seq)
  local charged_task = task.numbers.lent and task -- its customer pays before the task returns to its order
  if charged_task then charge_lost_run(queue, task) end
  customers.take_back(queue, task)
  local partition, ids, includes_task = get_partition(queue, partition_code(task)), {task.id}, true
  if partition.ordered then
    local skipped = max(0, #partition.run - HALF)
    includes_task = false
    for i = skipped + 1, #partition.run do
      ids[i - skipped] = id_in(partition.run[i][2])
      includes_task = includes_task or ids[i - skipped] == task.id
    end
  end
  load_tasks(ids)
  local first = 1
  while includes_task and load_task(ids[first]).lease_until > now do first = first + 1 end
  if partition.ordered and ids[first] == id_in(partition.run[1][2]) then
    set(load_task(ids[first]), 'keeps_partition', 1) -- it may have started
  end
  for i = #ids, first, -1 do
    if load_task(ids[i]).lease_until > now then hand_back(queue, load_task(ids[i]), partition) end
  end
  for i = first, #ids do
    local run_task = load_task(ids[i])
    if run_task.state == 'R' then
      if run_task ~= charged_task then charge_lost_run(queue, run_task) end
      count_expiry(queue, run_task, partition, guessed[run_task.id] or lease_member.starts_together(run_task.claim))
    end
  end
  update_eligibility(queue, partition)
  return includes_task
end

-- Return the first `maximum` expired leases as {member, expiry}, plus those that expire with the last one, and whether
-- there may be more.
--
-- The first task of a group is assumed to have started, so a group whose leases expire together must be handled in one
-- call. A group that does not fit waits for the next call. If it fits in no call, all its tasks except the first are
-- returned first, without consuming an attempt.
local function ended_leases(queue, maximum, cutoff)
  local page, n = {}, 0
  local entries, last = walk({queue_set(queue, 'leases')}, 1, HALF + 1), nil
  local member, until_us = entries()
  while member and until_us <= cutoff and n < HALF and (n < maximum or until_us == last) do
    n, last = n + 1, until_us
    page[n] = {member, until_us}
    member, until_us = entries()
  end
  if not member or until_us > cutoff then return page, false end
  local group = lease_member.group(member)
  if until_us == last and group == lease_member.group(page[n][1]) then
    local group_start = n
    while group_start > 0 and lease_member.group(page[group_start][1]) == group do group_start = group_start - 1 end
    if group_start > 0 then
      for i = n, group_start + 1, -1 do page[i] = nil end
    elseif lease_member.is_of_run(group) then
      page = {page[1]} -- `lose` takes the last tasks of the run
    else
      table.remove(page, 1)
    end
  end
  return page, true
end

-- Return the set of ids assumed to have started: the first unsettled task of each group.
local function first_task_ids(queue, page)
  local firsts, guessed = {}, {}
  for i = 1, #page do firsts[lease_member.group(page[i][1])] = 100000 end
  local leases = redis.call('ZRANGE', queue_key('leases', queue.name), 0, #page + LEASES)
  local ids = {}
  for i = 1, #leases do
    local member = leases[i]
    local group = lease_member.group(member)
    local first = firsts[group]
    if first then
      local position = lease_member.position(member)
      if position < first then firsts[group], ids[group] = position, lease_member.id(member) end
    end
  end
  for _, id in pairs(ids) do guessed[id] = true end
  return guessed
end

-- Take back tasks whose leases have expired, by `reap_until` if that is given. Returns the count, and whether there may
-- be more.
local function reap(queue, maximum, reap_until)
  if not queue.due or queue.due > now then return 0, false end
  local page, has_more = ended_leases(queue, maximum, min(now, reap_until or now))
  if #page == 0 then return 0, has_more end
  local guessed, ids = first_task_ids(queue, page), {}
  table.sort(page, function(a, b) -- by expiry time, then seq
    return sorts_before(a[2], lease_member.due_member(a[1]), b[2], lease_member.due_member(b[1]))
  end)
  for i = 1, #page do ids[i] = lease_member.id(page[i][1]) end
  load_with_partitions(queue, ids)
  for i = 1, #ids do
    local task = load_task(ids[i])
    if not task then -- its record was deleted
      zrem(queue_set(queue, 'leases'), page[i][1])
    elseif task.state == 'R' and not lose(queue, task, guessed) then
      has_more = true
    end
  end
  return #ids, has_more
end

-- Expire waiting tasks that did not start in time. They use no turn. Returns the count, and whether there may be more.
local function expire(queue, maximum)
  if not queue.due or queue.due > now then return 0, false end
  maximum = min(maximum, HALF)
  local set, expired_members, ids = queue_set(queue, 'expiring'), {}, {}
  local entries = walk({set}, 1, maximum)
  while #expired_members < maximum do
    local member, expires_at = entries()
    if not member or expires_at > now then break end
    expired_members[#expired_members + 1], ids[#ids + 1] = member, id_in(member)
  end
  ids = load_batch(ids)
  load_with_partitions(queue, ids)
  for i = 1, #ids do
    local task = load_task(ids[i])
    if task then
      local partition, in_partition = get_partition(queue, partition_code(task)), task.state ~= 'D'
      drop(queue, task, partition)
      finish(queue, task, 'E')
      if in_partition then update_eligibility(queue, partition) end
    else -- its record was deleted
      zrem(set, expired_members[i])
    end
  end
  return #ids, #expired_members == maximum or #ids < #expired_members
end

-- Finish an operation on a queue. Every script calls this last for each queue that it changed.
local function finish_operation(queue)
  customers.lend_heads(queue)
  release_missed_slots(queue)
  if queue.due and queue.due <= now then refresh_due_time(queue) end
end
