-- Partitions. The unpartitioned tasks of a queue count as one partition. Stored names call either a *flow*. Port of
-- sql/operations/task_placement.py and _rules/partition_fairness.py.
--
-- part:<len>:<q>:<code>   ZSET of ready members by score: a partition's ready list
-- line:<spec>:<q>         the same for unpartitioned tasks
-- turns:<spec>:<q>        ZSET of the eligible partitions, by the spec of their heads: the serving order.
--                         Strict: the score is (9 - priority) * 2^49 + tag, and the member is the code.
--                         Aging: the score is dispatch_at, or the tag if the queue has the setting `share`, and the
--                         member is turn_member in format.lua
-- flows:<q>               HASH code → state string (format.lua), only for a partition that is running, waiting or
--                         stopped, or has a weight
--                           live           it is in the serving order
--                           tag, weight    see _rules/partition_fairness.py
--                           aside          the number of its tasks that await a retry or are parked
--                           blocked_until  a retry or deferral of the task blocked_seq blocks it until then
--                           paused         an operator has paused it
--                           held_by        the id of the dead letter that holds it
--                           parked         if ordered, its first parked task; no task behind that may start
--                           running, run   the number of running tasks and, if ordered, their members in order
-- overrides:<q>           HASH code → the settings that the tasks have declared (format.lua), only for a partition
--                         that an operator has configured. This is a partition's `declared`. The field code\0 has the
--                         operator's sliding budget, or "0" for none
-- fixed:<q>               HASH code → the operator's budget with a fixed period. It counts while that field is "0"
-- heads:<len>:<q>:<code>  ZSET of an ordered partition's parked tasks, with their ready-list scores
-- blocks:<q>              ZSET of blocked partitions (blocked_seq and code), by the end of the block
--
-- Between calls, a partition exists if it has a ready list or a state string. A million partitions therefore cost only
-- their ready lists and serving-order entries.
--
-- @export block blocked_partition cache_partitions customers forget get_partition has_ready_tasks is_eligible
-- @export load_partitions load_with_partitions ordered partition_or_new partition_room partition_settings stopped sync
-- @export tag_of touch unblock update_eligibility

local update_eligibility, unblock, block
local partition_settings, ordered = {}, {} -- the functions for settings, and those for ordered partitions
local customers = {} -- see customers.lua

-- Return the set and member of a partition with this head in the serving order.
local function turn_entry(queue, partition, head)
  return queue_set(queue, 'turns:' .. int_text(spec_in(head))), turn_member(queue, partition.code, head)
end

-- Return a partition that does not exist yet.
local function new_partition(queue, name)
  return {
    code = name, ordered = byte(name) == 33, line = zset(object_key('part', queue.name, name)),
    exists = false, live = false, tag = 0, weight = 1, aside = 0, run = NONE, running = 0, paused = false,
    dirty = nil, stored = nil, tag_priority = nil, turn_set = nil, turn_member = nil, turn_score = nil
  }
end

-- Create, on first use, partition_of (the queue's partitions by code) and read_texts (their stored state strings).
local function cache_partitions(queue)
  if not queue.partition_of then queue.partition_of, queue.read_texts = {}, {} end
end

-- Read the state strings of these partitions in one command, unless they are already loaded.
local function load_partitions(queue, names)
  cache_partitions(queue)
  local unread, seen = {}, {}
  for i = 1, #names do
    local name = names[i]
    if name ~= '' and not queue.partition_of[name] and not seen[name] then
      unread[#unread + 1], seen[name] = name, true
    end
  end
  for from = 1, #unread, 4000 do
    local last_index = min(from + 3999, #unread)
    local values = redis.call('HMGET', queue_key('flows', queue.name), unpack(unread, from, last_index))
    for i = from, last_index do queue.read_texts[unread[i]] = values[i - from + 1] end
  end
end

-- Read these tasks and their partitions.
local function load_with_partitions(queue, ids)
  load_tasks(ids)
  local codes = {}
  for i = 1, #ids do
    local task = load_task(ids[i])
    if task then codes[#codes + 1] = partition_code(task) end
  end
  load_partitions(queue, codes)
end

local function forget(partition)
  partition.exists, partition.live, partition.tag, partition.weight, partition.max_running, partition.aside,
    partition.run, partition.running = false, false, 0, 1, nil, 0, NONE, 0
  partition.blocked_until, partition.blocked_seq, partition.paused, partition.held_by, partition.parked,
    partition.parked_score, partition.tag_priority = nil, nil, false, nil, nil, nil, nil
  partition.has_customers, partition.places, partition.granted, partition.durations = nil, nil, nil, nil
  partition.rate, partition.rate_usage = nil, nil
end

-- Return the partition for a code. Its `exists` field may be false.
local function get_partition(queue, name)
  if name == '' then return queue.plain end
  cache_partitions(queue)
  local partition = queue.partition_of[name]
  if partition then return partition end
  local text = queue.read_texts[name]
  if text == nil then text = redis.call('HGET', queue_key('flows', queue.name), name) end
  partition = new_partition(queue, name)
  queue.partition_of[name] = partition
  local head = zfirst(partition.line)
  if text then
    local live, tag, weight, max_running, aside, blocked_until, blocked_seq, paused, running, held_by, parked, run =
      match(text, pattern.PARTITION)
    partition.exists, partition.live, partition.tag, partition.weight, partition.stored =
      true, live == '1', tag + 0, weight + 0, true
    partition.max_running, partition.aside, partition.blocked_until =
      tonumber(max_running), aside + 0, tonumber(blocked_until)
    partition.blocked_seq, partition.paused, partition.running = blocked_seq, paused == '1', running + 0
    if byte(weight) == 48 then partition.declared = partition_settings.read_declared(queue, name) end -- '0'
    if #aside > 1 and byte(aside) == 48 then partition.has_customers = true end -- '0'
    if partition.declared or (#tag > 1 and byte(tag) == 48) then details.load(queue, partition) end -- '0'
    if held_by ~= '' then partition.held_by = held_by end
    if parked ~= '' then
      local score, member = match(parked, pattern.SCORE_AND_MEMBER)
      partition.parked_score, partition.parked = tonumber(score), member
    end
    if run ~= '' then
      partition.run = {}
      for score, member in gmatch(run, pattern.SCORE_AND_MEMBER) do
        partition.run[#partition.run + 1] = {tonumber(score), member}
      end
    end
  elseif head then
    -- its tag is read from the serving order on demand
    partition.exists, partition.live, partition.tag = true, true, nil
    if queue.plan and not partition.ordered then -- roll_out.lua visits only the partitions that have a state string
      partition.max_running, partition.rate = queue.plan.max_running, queue.plan.rate
    end
  end
  if queue.plan or partition.declared then limits.partition_budget.update(queue, partition) end
  if partition.live and head then
    partition.tag_priority, partition.turn_set, partition.turn_member =
      Clocks.priority_of(queue, head), turn_entry(queue, partition, head)
  end
  return partition
end

local function tag_of(queue, partition)
  if partition.tag == nil then
    local score = Clocks.are_used(queue) and redis.call('ZSCORE', partition.turn_set.key, partition.turn_member)
    partition.tag = score and Clocks.tag_in(queue, tonumber(score)) or 0
  end
  return partition.tag
end

local function touch(queue, partition)
  if not partition.dirty then
    partition.dirty = true
    if queue.touched == NONE then queue.touched = {nil, nil} end
    queue.touched[#queue.touched + 1] = partition
  end
end

local function has_ready_tasks(queue, partition)
  if not partition.plain then return zfirst(partition.line) ~= nil end
  local ready_lists = sets_of_specs(queue, 'line')
  for i = 1, #ready_lists do
    if zfirst(ready_lists[i]) then return true end
  end
  return false
end

local function stopped(partition) return partition.blocked_until or partition.held_by or partition.paused end

local function partition_room(partition)
  return partition.max_running and max(0, partition.max_running - partition.running)
end

local function is_eligible(queue, partition)
  if stopped(partition) or (partition.ordered and partition.running > 0) or partition_room(partition) == 0 then
    return false
  end
  if not has_ready_tasks(queue, partition) then return false end
  if not partition.parked then return true end
  local member, score = zfirst(partition.line)
  return sorts_before(score, member, partition.parked_score, partition.parked)
end

-- Return the partition for a code, creating it if necessary. Once a queue has a partition, its unpartitioned tasks take
-- turns too.
local function partition_or_new(queue, name)
  local partition = get_partition(queue, name)
  if not partition.exists then
    if queue.flows == 0 then
      queue.plain.live = has_ready_tasks(queue, queue.plain)
      if queue.share == 'time' then time_share.unpartitioned(queue).running = running(queue) end
    end
    partition.exists, queue.flows, queue.dirty = true, queue.flows + 1, true
    touch(queue, partition)
  end
  partition_settings.end_idle_block(queue, partition)
  return partition
end

-- End a partition's idle block, if it has one. `update_eligibility` renews the block if necessary.
function partition_settings.end_idle_block(queue, partition)
  if partition.blocked_seq == Clocks.IDLE_BLOCK then unblock(queue, partition) end
end

-- Block a partition that has ready tasks and no token.
local function enforce_rate(queue, partition)
  limits.partition_rate.adapt(partition)
  if not has_ready_tasks(queue, partition) then return partition_settings.end_idle_block(queue, partition) end
  local opens_at = not partition.blocked_until and limits.partition_rate.opens_at(partition)
  if opens_at and not limits.partition_rate.find_deferred(partition, seq_in((zfirst(partition.line)))) then
    block(queue, partition, opens_at, Clocks.IDLE_BLOCK)
  end
end

-- Release the reservation of a customer's task that no longer counts as running.
function partition_settings.end_run(queue, partition, task)
  if not (partition.is_metered or partition.keeps_usage) then return end
  limits.partition_budget.release(queue, partition, task)
  partition_settings.end_idle_block(queue, partition)
end

-- Block a partition that has ready tasks and may not start one.
local function enforce_budget(queue, partition)
  limits.partition_budget.follow_period(queue, partition)
  if not has_ready_tasks(queue, partition) then return partition_settings.end_idle_block(queue, partition) end
  local opens_at = not partition.blocked_until and limits.partition_budget.opens_at(queue, partition)
  if opens_at then block(queue, partition, opens_at, Clocks.IDLE_BLOCK) end
end

-- Give an eligible partition a new tag if it needs one.
local function stamp(queue, partition)
  if not partition.plain then
    if partition.tag_priority then tag_of(queue, partition) end -- the tag may become a place
    Clocks.of_queue(queue):stamp(partition, Clocks.priority_of(queue, (zfirst(partition.line))))
  elseif not partition.live then
    Clocks.of_queue(queue):stamp_unpartitioned(Clocks.priority_of(queue, (walk(sets_of_specs(queue, 'line'), 1, 1)())))
  end
end

-- Record the end of a delivery in a queue that shares time, before a lent task returns to its order.
function time_share.record_duration(queue, task, duration)
  if queue.share ~= 'time' or queue.flows == 0 then return end
  local partition, priority = get_partition(queue, partition_code(task)), queue.aging > 0 and 0 or task.priority
  Clocks.of_queue(queue):record_end(partition, int_text(priority), duration, task.texts)
end

-- Give the partition with this member in an aging queue's serving order the turn that `share` calls for.
function Clocks.renew_turn(queue, member)
  local partition = get_partition(queue, code_in_turn(true, member))
  if partition.live then
    partition.tag_priority = nil
    update_eligibility(queue, partition)
  end
end

-- Renew the turns of up to `maximum` partitions of each spec whose scores are at least `min_score`, in serving order.
function Clocks.renew_turns(queue, min_score, maximum)
  local entries = {}
  for _, turns in ipairs(sets_of_specs(queue, 'turns')) do
    local reply = redis.call('ZRANGEBYSCORE', turns.key, min_score, '+inf', 'WITHSCORES', 'LIMIT', '0', maximum)
    for i = 1, #reply, 2 do entries[#entries + 1] = {member = reply[i], score = tonumber(reply[i + 1])} end
  end
  table.sort(entries, function(a, b) return sorts_before(a.score, a.member, b.score, b.member) end)
  for _, entry in ipairs(entries) do Clocks.renew_turn(queue, entry.member) end
end

-- Record that the head of an order with customers may have to be lent or recalled.
function customers.note_change(queue, order)
  if order.is_changed_order then return end
  order.is_changed_order, queue.changed_orders = true, queue.changed_orders or {}
  queue.changed_orders[#queue.changed_orders + 1] = order
end

-- After a change to a partition, update whether it is in the serving order, and delete it if it is empty. `sync` writes
-- its entry.
function update_eligibility(queue, partition)
  if partition.plain and queue.flows == 0 then return end -- there are no partitions to take turns with
  if partition.has_customers then customers.note_change(queue, partition) end
  if queue.plan and not partition.plain then partition_settings.declare(queue, partition, NONE) end
  if partition.rate then enforce_rate(queue, partition) end
  if partition.budget then enforce_budget(queue, partition) end
  local can_start = is_eligible(queue, partition)
  if not can_start then
    partition.tag_priority = nil
  elseif Clocks.are_used(queue) then
    stamp(queue, partition)
  end
  if can_start and not partition.live then
    mark_live(queue)
    if partition.plain then wake(queue.name, 1) else wake_for_task(queue, (zfirst(partition.line))) end
  end
  if partition.live and not can_start and not (partition.ordered and partition.running > 0) then
    if queue.stopped == NONE then queue.stopped = {} end
    queue.stopped[#queue.stopped + 1] = partition
  end
  if partition.plain then
    if partition.live ~= can_start then partition.live, queue.dirty = can_start, true end
    return
  end
  tag_of(queue, partition)
  partition.live = can_start
  touch(queue, partition)
  if not can_start and partition.running == 0 and partition.aside == 0 and not stopped(partition)
    and not partition.declared and not has_ready_tasks(queue, partition)
  then
    local kept_until = limits.partition_rate.kept_until(partition)
    local has_usage = partition.is_metered or partition.keeps_usage
    if has_usage and limits.partition_budget.has_credit(queue, partition) then return end
    if has_usage then kept_until = max(kept_until, limits.partition_budget.kept_until(queue, partition)) end
    if kept_until > now then return block(queue, partition, kept_until, Clocks.IDLE_BLOCK) end
    if has_usage then limits.partition_budget.forget(queue, partition) end
    forget(partition)
    queue.flows, queue.dirty = queue.flows - 1, true
  end
end

-- Record the serving-order entries and state strings of the changed partitions in this call's tables.
local function sync(queue)
  if #queue.touched == 0 then return end
  for i = 1, #queue.touched do
    local partition = queue.touched[i]
    partition.dirty = nil
    local set, member, score
    if partition.live then
      local head, head_score = zfirst(partition.line)
      set, member = turn_entry(queue, partition, head)
      if queue.aging == 0 then
        score = priority_score(head) + tag_of(queue, partition)
      else
        score = queue.share and tag_of(queue, partition) or ordered.ready_score(head_score)
      end
    end
    if partition.turn_set and (partition.turn_set ~= set or partition.turn_member ~= member) then
      zrem(partition.turn_set, partition.turn_member)
    end
    if set and (partition.turn_set ~= set or partition.turn_member ~= member or partition.turn_score ~= score) then
      zadd(set, member, score)
    end
    partition.turn_set, partition.turn_member, partition.turn_score = set, member, score
    local has_details = details.save(queue, partition)
    if partition.account then limits.partition_budget.save(queue, partition) end
    local needs_state = partition.exists and (not partition.live or partition.running > 0 or partition.aside > 0
      or partition.weight ~= 1 or partition.max_running or partition.parked or partition.declared
      or partition.has_customers or has_details or partition.is_metered)
    queue.texts = queue.texts or {}
    if needs_state then
      tag_of(queue, partition)
      queue.texts[partition.code], partition.stored = as_text.partition(partition, has_details), true
    elseif partition.stored then
      queue.texts[partition.code], partition.stored = false, false
    end
  end
  queue.touched = NONE
end

-- ── weight, max_running, rate and budget; port of _rules/partition_settings.py ──

function partition_settings.read_declared(queue, code)
  local texts = redis.call('HMGET', queue_key('overrides', queue.name), code, code .. '\0')
  local weight, max_running = match(texts[1] or ',', pattern.DECLARED)
  local budget = texts[2] == '0' and redis.call('HGET', queue_key('fixed', queue.name), code) or texts[2]
  return {weight = tonumber(weight), max_running = tonumber(max_running), budget = budget or nil}
end

local function save_declared(queue, partition)
  write('HSET', queue_key('overrides', queue.name), partition.code, as_text.declared(partition.declared))
end

local function declare_setting(queue, partition, name, value)
  local declared = partition.declared
  if declared and declared[name] then
    value = value or (name == 'rate' and '' or 0)
    if declared[name] == value then return end
    declared[name] = value
    save_declared(queue, partition)
  elseif partition[name] ~= value then
    partition[name] = value
  else
    return
  end
  touch(queue, partition)
  partition_settings.end_idle_block(queue, partition)
end

-- Record the settings in the numbers of a task that has become due, and its rate, which may be nil. The queue's plan
-- replaces them.
function partition_settings.declare(queue, partition, numbers, rate)
  local plan = not partition.ordered and queue.plan or NONE
  local max_running = plan.max_running or numbers.max_running
  if numbers.weight then declare_setting(queue, partition, 'weight', numbers.weight) end
  if max_running then declare_setting(queue, partition, 'max_running', max_running) end
  if plan.rate or rate then declare_setting(queue, partition, 'rate', plan.rate or rate) end
end

-- Return the settings that a task declares after a wait, or nil for its own. Port of late_declaration.
function partition_settings.late_declaration(customer, task)
  if not customer.exists then return nil end
  local declared = customer.declared or NONE
  return {
    max_running = not (customer.max_running or declared.max_running) and task.numbers.max_running,
    rate = not (customer.rate or declared.rate) and task.texts.partition_rate
  }
end

-- Copy a setting of the queue's plan into a parallel partition, or remove the setting if the plan lacks it.
function partition_settings.follow_plan(queue, partition, name)
  if name ~= 'budget' then return declare_setting(queue, partition, name, (queue.plan or NONE)[name]) end
  if not (partition.is_metered or partition.ordered) then limits.partition_budget.keep_usage(queue, partition) end
end

-- Return the two stored forms of an operator's budget: the sliding one or "0", and the fixed one or nil.
function partition_settings.split_budget(text)
  if match(text, ',.*,') then return '0', text end
  return text, nil
end

-- Apply an operator's settings. nil keeps a setting. A max_running of 0 removes the maximum, "" the rate, and "0" the
-- budget.
function partition_settings.override(queue, partition, weight, max_running, rate, budget)
  partition_settings.end_idle_block(queue, partition)
  if not (weight or max_running or rate or budget) then return end
  local declared, key = partition.declared or {}, queue_key('overrides', queue.name)
  if budget then
    declared.budget = budget
    local sliding_budget, fixed_budget = partition_settings.split_budget(budget)
    local fixed_key = queue_key('fixed', queue.name)
    write('HSET', key, partition.code .. '\0', sliding_budget)
    if fixed_budget then
      write('HSET', fixed_key, partition.code, fixed_budget)
    else
      write('HDEL', fixed_key, partition.code)
    end
  end
  if rate then declared.rate, partition.rate = declared.rate or partition.rate or '', rate ~= '' and rate or nil end
  if weight then declared.weight, partition.weight = declared.weight or partition.weight, weight end
  if max_running then
    declared.max_running = declared.max_running or partition.max_running or 0
    partition.max_running = max_running > 0 and max_running or nil
  end
  partition.declared = declared
  limits.partition_budget.update(queue, partition)
  save_declared(queue, partition)
  touch(queue, partition)
end

-- Replace an operator's settings by the declared ones. Returns false if no setting was overridden.
function partition_settings.reset(queue, partition)
  local declared = partition.declared
  write('HDEL', queue_key('overrides', queue.name), partition.code, partition.code .. '\0')
  write('HDEL', queue_key('fixed', queue.name), partition.code)
  if not declared then return false end
  partition.weight, partition.declared = declared.weight or partition.weight, nil
  if declared.max_running then partition.max_running = declared.max_running > 0 and declared.max_running or nil end
  if declared.rate then partition.rate = declared.rate ~= '' and declared.rate or nil end
  limits.partition_budget.update(queue, partition)
  partition_settings.end_idle_block(queue, partition)
  touch(queue, partition)
  return true
end

-- ── temporary blocks ──

-- Return the partition that a member of blocks:<q> refers to.
local function blocked_partition(queue, member) return get_partition(queue, sub(member, 9)) end

function unblock(queue, partition)
  if partition.blocked_until then
    zrem(queue_set(queue, 'blocks'), partition.blocked_seq .. partition.code)
    partition.blocked_until, partition.blocked_seq = nil, nil
    touch(queue, partition)
  end
end

-- Block a partition until `until_us` because of the task with this seq, unless it is already blocked for longer.
function block(queue, partition, until_us, seq_of_task)
  if seq_of_task ~= Clocks.IDLE_BLOCK then partition_settings.end_idle_block(queue, partition) end
  if partition.blocked_until and partition.blocked_until >= until_us then return end
  unblock(queue, partition)
  partition.blocked_until, partition.blocked_seq = until_us, seq_of_task
  zadd(queue_set(queue, 'blocks'), seq_of_task .. partition.code, until_us)
  falls_due(queue, until_us)
  if not partition.plain then limits.recheck_fronts(queue, partition) end
  touch(queue, partition)
end

-- ── the task that has started in an ordered partition ──

-- That task has a negative score in the partition's sets, so that it stays first for workers of every version.
ordered.STARTED_OFFSET = 2 ^ 53

-- Return a task's score in its ready list.
function ordered.score(queue, task)
  return ready_score(queue, task)
    - (task.numbers.keeps_partition and not task.numbers.lent and ordered.STARTED_OFFSET or 0)
end

-- Return the ready_score of the task that has this score in its ready list.
function ordered.ready_score(score) return score < 0 and score + ordered.STARTED_OFFSET or score end

-- ── parked tasks of an ordered partition; no task behind the first may start ──

local function heads(queue, partition) return zset(object_key('heads', queue.name, partition.code)) end

function ordered.add_parked(queue, partition, score, member)
  zadd(heads(queue, partition), member, score)
  if not partition.parked or sorts_before(score, member, partition.parked_score, partition.parked) then
    partition.parked, partition.parked_score = member, score
  end
end

function ordered.drop_parked(queue, partition, member)
  zrem(heads(queue, partition), member)
  if partition.parked == member then partition.parked, partition.parked_score = zfirst(heads(queue, partition)) end
end

-- ── running tasks, which an ordered partition keeps in order ──

function ordered.add_running(partition, score, member)
  partition.running = partition.running + 1
  if partition.ordered then
    if partition.run == NONE then partition.run = {} end
    local run, i = partition.run, #partition.run + 1
    while i > 1 and sorts_before(score, member, run[i - 1][1], run[i - 1][2]) do i = i - 1 end
    table.insert(run, i, {score, member})
  end
end

function ordered.drop_running(partition, member)
  partition.running = partition.running - 1
  for i = 1, #partition.run do
    if partition.run[i][2] == member then
      table.remove(partition.run, i)
      return
    end
  end
end
