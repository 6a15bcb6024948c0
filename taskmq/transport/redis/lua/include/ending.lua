-- Finishing tasks, and ending deliveries by a settle or an expired lease. Port of transport/memory/settle.py and
-- core.py. policy/lease.py explains which expiries consume an attempt.
--
-- done:<q>             ZSET of the ids of finished tasks, by the end of their retention, or at HELD until they are
--                      reported (transport/aborted.py)
-- dead:<q>             ZSET of the ids of dead letters, by the time of failure
-- leases:<q>           ZSET of lease members (format.lua), by expiry time
-- key:<len>:<q>:<key>  an idempotency key: "task id\ncontent digest\nexpiry time, or nothing"
-- keys:<q>             ZSET of the keys that have a TTL, by expiry time

local DAY = 86400000000 -- the default retention of a success
local steps = {ended = {}} -- see steps.lua; `ended` has the workflow steps that this call finished
resets[#resets + 1] = function()
  if steps.ended[1] then steps.ended = {} end
end
local task_key = {UNTIL_STARTED = 8e15} -- the expiry time of a key that a claim releases (transport/debouncing.py)
local delete, finish, forced_state, log_attempt
local set_lease, release, hand_back, reap, expire, finish_operation
do

local MAX_BLAMED, MAX_EXPIRIES = 10, 100
local DIED = '"the worker died or froze: its lease ended"'
local REPORT, HELD = '"taskmq:report"', 8e15
local FIRST, LAST = 5, 20 -- how many of the first and last failed attempts a history keeps
local LEASES = 500 -- how many unexpired leases are read to find the first task of each group

-- ── idempotency keys and finishing ──

function task_key.name(name, key) return K2('key', name, key) end

local held_keys = {} -- the keys that this call has written; false if released
resets[#resets + 1] = function()
  if next(held_keys) then held_keys = {} end
end

-- Return the id of the task that holds a key, its content digest, and the key's expiry time. The id is nil if the key
-- has expired.
function task_key.holder(name)
  local held = held_keys[name]
  if held == nil then held = redis.call('GET', name) end
  if not held then return nil end
  local id, digest, until_us = match(held, '^([^\n]*)\n([^\n]*)\n(%d*)$')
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

function task_key.hold(q, key, id, digest, until_us)
  local name = task_key.name(q.name, key)
  local _, _, had = task_key.holder(name)
  held_keys[name] = id .. '\n' .. digest .. '\n' .. (until_us and I(until_us) or '')
  write('SET', name, held_keys[name])
  if until_us and until_us ~= task_key.UNTIL_STARTED then
    zadd(queue_set(q, 'keys'), key, until_us)
  elseif had then
    zrem(queue_set(q, 'keys'), key)
  end
end

-- Release a task's key, and save its digest in the task for a replay. `gone` means that the record is being deleted,
-- which a key with a TTL outlives.
function task_key.free(t, gone)
  local key = t.texts.key
  if not key or (gone and t.numbers.key_life == 2) then return end
  local name = task_key.name(t.texts.queue, key)
  local id, digest = task_key.holder(name)
  if id == t.id then
    held_keys[name] = false
    write('DEL', name)
    set_text(t, 'digest', digest)
  end
end

-- Give a replayed task its key back, unless another task has taken the key since.
function task_key.take(q, t)
  local digest = t.texts.digest
  if digest and t.numbers.key_life ~= 2 and not task_key.holder(task_key.name(q.name, t.texts.key)) then
    task_key.hold(q, t.texts.key, t.id, digest)
    set_text(t, 'digest', nil)
  end
end

function delete(q, t)
  t.deleted = true
  change(t)
  zrem(queue_set(q, 'done'), t.id)
  if t.state == 'F' then zrem(queue_set(q, 'dead'), t.id) end
  task_key.free(t, true)
end

-- Return whether a task that finishes like this must be reported. Port of aborted.is_aborted.
local function must_report(t, state, outcome)
  if not string.find(t.texts.tags or '', REPORT, 1, true) then return false end
  if state == 'F' then return sub(outcome, -#DIED) == DIED end
  return not outcome
end

function finish(q, t, state, outcome)
  if is_step(t.id) then
    steps.ended[#steps.ended + 1] = {id = t.id, succeeded = state == 'S', life = t.numbers.replays or 0}
  end
  t.state = state
  set(t, 'finished_at', now)
  local retention = t.numbers.retention or (state == 'S' and DAY or 7 * DAY)
  set(t, 'delete_at', now + retention)
  if outcome then t.outcome = outcome end
  count(q, 'h' .. t.spec, -1)
  if t.numbers.key_life == 1 then task_key.free(t) end
  local delete_at = state ~= 'S' and must_report(t, state, outcome) and HELD or t.numbers.delete_at
  zadd(queue_set(q, 'done'), t.id, delete_at)
  if state == 'F' then zadd(queue_set(q, 'dead'), t.id, now) end
  change(t)
  if delete_at <= now then delete(q, t) end
end

-- Return the state that a cancel request or a passed deadline forces on an unsuccessful task, if any.
function forced_state(t)
  if t.cancel then return 'C' end
  if t.numbers.deadline_at and t.numbers.deadline_at <= now then return 'E' end
end

-- ── failed attempts ──

function log_attempt(t, kind, err, tb, again_at)
  local log = t.log
  if log == nil then log = redis.call('GET', H .. 'log:' .. t.id) or '' end
  local lines = {}
  for line in gmatch(log, '[^\n]+') do lines[#lines + 1] = line end
  local newest = lines[#lines]
  if newest then
    local from = string.find(newest, ',"traceback":', 1, true)
    if from then lines[#lines] = sub(newest, 1, from - 1) .. '}' end
  end
  lines[#lines + 1] = '{"attempt":' .. I(t.attempts) .. ',"epoch":' .. I(t.epoch) .. ',"ended_at":' .. I(now)
    .. ',"outcome":"' .. kind .. '"' .. (t.started_at and ',"started_at":' .. I(t.started_at) or '')
    .. (t.worker ~= '' and ',"worker":' .. t.worker or '') .. (again_at and ',"again_at":' .. I(again_at) or '')
    .. (err ~= '' and ',"error":' .. err or '') .. (tb ~= '' and ',"traceback":' .. tb or '') .. '}'
  if #lines > FIRST + LAST then table.remove(lines, FIRST + 1) end
  t.log = concat(lines, '\n')
  t.logged = true
  change(t)
end

-- ── deliveries ──

function set_lease(q, t, until_us)
  t.lease_until = until_us
  zadd(queue_set(q, 'leases'), lease_member.of_task(t), until_us)
  falls_due(q, until_us)
  change(t)
end

-- Release a running task's lease and slots.
function release(q, t, f)
  zrem(queue_set(q, 'leases'), lease_member.of_task(t))
  t.lease_until = nil
  q.started = q.started - 1
  if not f.plain then
    run_drop(f, ready_member(t))
    touch(q, f)
  end
  if q.max_running then wake(q.name, 1) end
  local key = limit_of(t)
  if key then limits.release(key) end
  change(t)
end

-- Return a claimed task that never started to its ready list, without consuming an attempt.
function hand_back(q, t, f)
  release(q, t, f)
  local end_state = forced_state(t)
  if end_state then
    finish(q, t, end_state)
  else
    make_ready(q, t, f)
  end
end

-- ── expired leases ──

-- Count one expired lease. `guessed` means that the task is assumed to have started, which never applies to a last
-- attempt (policy/lease.py).
local function count_expiry(q, t, f, guessed)
  release(q, t, f)
  set(t, 'expiries', (t.numbers.expiries or 0) + 1)
  if t.started or (guessed and t.attempts + 1 < (t.numbers.max_attempts or 3)) then
    set(t, 'blamed', (t.numbers.blamed or 0) + 1)
    t.attempts = t.attempts + 1
    set(t, 'expires_at', t.numbers.deadline_at)
    log_attempt(t, 'lease expired', '', '')
  end
  local reason
  if t.attempts >= (t.numbers.max_attempts or 3) then
    reason = '"max_attempts"'
  elseif (t.numbers.blamed or 0) >= MAX_BLAMED or t.numbers.expiries >= MAX_EXPIRIES then
    reason = '"poison"'
  end
  local end_state = forced_state(t)
  if end_state then
    finish(q, t, end_state)
  elseif reason then
    if f.ordered and q.hold then f.held_by = t.id end
    finish(q, t, 'F', '"reason":' .. reason .. ',"error":' .. DIED)
  else
    make_ready(q, t, f)
  end
end

-- Reap a task whose lease has expired. In an ordered partition, the rest of its run returns too: expired leases are
-- counted, and the other tasks are handed back. Of a long run, one call returns only the last tasks, and the partition
-- waits until all are back. Returns whether this task was among them.
local function lose(q, t, guessed)
  local f, ids, among = get_partition(q, code(t)), {t.id}, true
  if f.ordered then
    local skipped = max(0, #f.run - HALF)
    among = false
    for i = skipped + 1, #f.run do
      ids[i - skipped] = id_in(f.run[i][2])
      among = among or ids[i - skipped] == t.id
    end
  end
  load_tasks(ids)
  local first = 1
  while among and task(ids[first]).lease_until > now do first = first + 1 end
  for i = #ids, first, -1 do
    if task(ids[i]).lease_until > now then hand_back(q, task(ids[i]), f) end
  end
  for i = first, #ids do
    local mate = task(ids[i])
    if mate.state == 'R' then count_expiry(q, mate, f, guessed[mate.id] or lease_member.starts_together(mate.claim)) end
  end
  update_eligibility(q, f)
  return among
end

-- Return the first `maximum` expired leases as {member, expiry}, plus those that expire with the last one, and whether
-- there may be more.
--
-- The first task of a group is assumed to have started, so a group whose leases expire together must be handled in one
-- call. A group that does not fit waits for the next call. If it fits in no call, all its tasks except the first are
-- returned first, without consuming an attempt.
local function ended_leases(q, maximum, cutoff)
  local page, n = {}, 0
  local entries, last = walk({queue_set(q, 'leases')}, 1, HALF + 1), nil
  local m, until_us = entries()
  while m and until_us <= cutoff and n < HALF and (n < maximum or until_us == last) do
    n, last = n + 1, until_us
    page[n] = {m, until_us}
    m, until_us = entries()
  end
  if not m or until_us > cutoff then return page, false end
  local group = lease_member.group(m)
  if until_us == last and group == lease_member.group(page[n][1]) then
    local k = n
    while k > 0 and lease_member.group(page[k][1]) == group do k = k - 1 end
    if k > 0 then
      for i = n, k + 1, -1 do page[i] = nil end
    elseif lease_member.is_of_run(group) then
      page = {page[1]} -- `lose` takes the last tasks of the run
    else
      table.remove(page, 1)
    end
  end
  return page, true
end

-- Return the set of ids assumed to have started: the first unsettled task of each group.
local function first_ones(q, page)
  local firsts, guessed = {}, {}
  for i = 1, #page do firsts[lease_member.group(page[i][1])] = 100000 end
  local leases = redis.call('ZRANGE', K('leases', q.name), 0, #page + LEASES)
  local ids = {}
  for i = 1, #leases do
    local m = leases[i]
    local group = lease_member.group(m)
    local first = firsts[group]
    if first then
      local position = lease_member.position(m)
      if position < first then firsts[group], ids[group] = position, lease_member.id(m) end
    end
  end
  for _, id in pairs(ids) do guessed[id] = true end
  return guessed
end

-- Take back tasks whose leases have expired, by `reap_until` if that is given. Returns the count, and whether there may
-- be more.
function reap(q, maximum, reap_until)
  if not q.due or q.due > now then return 0, false end
  local page, more = ended_leases(q, maximum, min(now, reap_until or now))
  if #page == 0 then return 0, more end
  local guessed, ids = first_ones(q, page), {}
  table.sort(page, function(a, b) -- by expiry time, then seq
    return sorts_before(a[2], lease_member.due_member(a[1]), b[2], lease_member.due_member(b[1]))
  end)
  for i = 1, #page do ids[i] = lease_member.id(page[i][1]) end
  load_with_partitions(q, ids)
  for i = 1, #ids do
    local t = task(ids[i])
    if not t then -- its record was deleted
      zrem(queue_set(q, 'leases'), page[i][1])
    elseif t.state == 'R' and not lose(q, t, guessed) then
      more = true
    end
  end
  return #ids, more
end

-- Expire waiting tasks that did not start in time. They use no turn. Returns the count, and whether there may be more.
function expire(q, maximum)
  if not q.due or q.due > now then return 0, false end
  maximum = min(maximum, HALF)
  local set, late, ids = queue_set(q, 'expiring'), {}, {}
  local entries = walk({set}, 1, maximum)
  while #late < maximum do
    local m, at = entries()
    if not m or at > now then break end
    late[#late + 1], ids[#ids + 1] = m, id_in(m)
  end
  ids = load_batch(ids)
  load_with_partitions(q, ids)
  for i = 1, #ids do
    local t = task(ids[i])
    if t then
      local f, in_partition = get_partition(q, code(t)), t.state ~= 'D'
      drop(q, t, f)
      finish(q, t, 'E')
      if in_partition then update_eligibility(q, f) end
    else -- its record was deleted
      zrem(set, late[i])
    end
  end
  return #ids, #late == maximum or #ids < #late
end

-- Finish an operation on a queue. Every script calls this last for each queue that it changed.
function finish_operation(q)
  release_missed_slots(q)
  if q.due and q.due <= now then look_again(q) end
end

end
