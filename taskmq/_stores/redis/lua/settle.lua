-- Settle deliveries in order.
--
-- ARGV   3 the number of queues, then their names
--        then, for each group of consecutive deliveries with the same outcome: "kind,queue index,epoch", one
--        argument with "id started_ago " for each delivery, and the kind's arguments (strings are JSON or ""):
--          A  ack without a result
--          a  ack              result
--          r  retry            "delay,whole", error, traceback     whole: block the whole partition
--          n  retry with a new body: the arguments of r, then the body and max_attempts
--          d  defer            "delay,whole"
--          s  suspend          the argument of d, then the keys that the task waits for (save.lua)
--          y  yield
--          e  expire
--          l  leave            version, new body
--          k  with a limit     its key, its terms or "", its n or cost or "", new body
--          x  dead             reason, error, traceback
--          X  dead, and the worker has a `dead` hook: the arguments of x
--          w  wait for steps   workflow, new body
--          c  no deliveries    "index cost,claimed_at,pause " for each delivery of the call with a limit key or a cost.
--                              `cost` has the five numbers of a RunCost
--          u  no deliveries    "index claimed_at,uncalled " for each delivery of the call that may return tokens: its
--                              own if `uncalled` is 1, and those of the rest of its run
--        last, optionally: "t", and "index ran_for " for each delivery whose duration is known
-- reply  a character for each delivery, "1" or "0" if the lease was lost, then "+" if steps remain to be opened
--        (open.lua)

-- What each kind does. `returns_task` means that the task has not started, and goes back to its ready list.
local OUTCOMES = {
  A = {argument_count = 0, action = 'ack', uses_attempt = true},
  a = {argument_count = 1, action = 'ack', uses_attempt = true, has_result = true},
  r = {argument_count = 3, action = 'retry', uses_attempt = true},
  n = {argument_count = 5, action = 'retry', uses_attempt = true, has_new_body = true},
  d = {argument_count = 1, action = 'defer'},
  s = {argument_count = 2, action = 'defer', suspends = true},
  y = {argument_count = 0, action = 'yield', returns_task = true},
  e = {argument_count = 0, action = 'expire', returns_task = true},
  l = {argument_count = 2, action = 'leave', returns_task = true},
  k = {argument_count = 4, action = 'replace_limit', returns_task = true},
  x = {argument_count = 3, action = 'fail', uses_attempt = true},
  X = {argument_count = 3, action = 'fail', uses_attempt = true, reports_death = true},
  w = {argument_count = 2, action = 'wait_for_steps'},
  c = {argument_count = 1},
  u = {argument_count = 1, has_claims = true},
}

-- Retry or defer a task. It blocks an ordered partition, or any partition if `blocks_partition` is set. Otherwise it
-- waits outside its ready list. `waits` means a suspension or returned steps (ends_expiry in _rules/transitions.py).
-- If `is_customer_blocked` is set, the customer's block covers the delay, so the order gets none.
local function delay_task(queue, task, partition, delay, blocks_partition, waits, is_customer_blocked)
  local due = now + delay
  set(task, 'retry_at', delay > 0 and due or nil)
  if waits or delay == 0 then set(task, 'expires_at', task.numbers.deadline_at) end
  if not partition.ordered then set(task, 'available_at', due) end
  if partition.ordered or (blocks_partition and not partition.plain) then
    make_ready(queue, task, partition)
    if delay > 0 and not is_customer_blocked then block(queue, partition, due, task.seq) end
  elseif delay > 0 then
    if not partition.plain then partition.aside = partition.aside + 1 end
    wait_until(queue, task, 'A', due)
  else
    enter(queue, task)
  end
end

-- Return the tokens that the claim of a running task has taken. Port of sql/operations/rate_tokens.py.
local function return_tokens(queue, task, partition, claimed_at)
  if task.texts.limit then limits.return_token(task, claimed_at) end
  if not (queue.rate or partition.rate) or as_text.has_steps(task.text, task.body) then return end
  return_queue_token(queue, claimed_at)
  if partition.rate then
    local partition_rate = limits.partition_rate
    if not partition_rate.find_deferred(partition, task.seq) then partition_rate.return_token(partition, claimed_at) end
    partition_settings.end_idle_block(queue, partition)
    touch(queue, partition)
  end
end

-- Hand back the tasks behind this one in its run.
local function hand_back_rest(queue, task, partition, claimed_at)
  local member, followers = ready_member(task), {}
  for i = #partition.run, 1, -1 do
    if partition.run[i][2] == member then break end
    followers[#followers + 1] = load_task(id_in(partition.run[i][2]))
  end
  for i = 1, #followers do
    return_tokens(queue, followers[i], partition, claimed_at)
    hand_back(queue, followers[i], partition)
  end
end

-- Change a task's `version` or `limit`, which moves it to another spec.
local function relabel(queue, task, name, text)
  count(queue, 'h' .. task.spec, -1)
  set_text(task, name, text ~= '' and text or nil)
  task.spec = spec_of(queue, task.texts)
  task.spec_letters = encode_two(task.spec)
  count(queue, 'h' .. task.spec, 1)
end

-- Give a released task the limit with these arguments of the kind k. Empty arguments remove its limit.
local function replace_limit(queue, task, key_name, terms, number)
  relabel(queue, task, 'limit', key_name)
  set_text(task, 'terms', terms ~= '' and terms or nil)
  set(task, 'slots', tonumber(number))
end

-- Record what a task waits for. Returns false if that includes a message that has already arrived.
local function suspend(task, awaited)
  local key = shared_prefix .. 'values:' .. task.id
  local arrived = false
  for field in gmatch(awaited, '[^\n]+') do
    arrived = arrived or (match(field, pattern.MESSAGE) and redis.call('HGET', key, field))
  end
  write('HSET', key, 'suspended', int_text(task.epoch) .. ' ' .. awaited)
  return not arrived
end

-- Return until when an outcome with this first argument blocks the customer of a lent task, if it does.
local function customer_blocked_until(outcome, argument)
  local has_delay = outcome.action == 'retry' or (outcome.action == 'defer' and not outcome.suspends)
  local delay = has_delay and tonumber(match(argument, '^(%d+),1$'))
  return delay and delay > 0 and now + delay
end

-- Apply an outcome to the rate and the budget of the task's customer. Port of _record_usage in sql/operations/settle.py.
local function record_usage(queue, task, partition, outcome, argument, correction, is_uncalled)
  local is_deferred = outcome.action == 'defer'
  if is_deferred and not is_uncalled and partition.rate then
    limits.partition_rate.add_deferral(partition, task.seq, match(argument, '^%d+') + 0)
    partition_settings.end_idle_block(queue, partition)
  elseif not (outcome.returns_task or (is_deferred and is_uncalled)) then
    limits.partition_rate.remove_deferral(partition, task.seq)
  end
  if correction and partition.is_metered then
    limits.partition_budget.charge(queue, partition, select(2, limits.partition_budget.amounts(task, correction)))
  end
  touch(queue, partition)
end

-- Settle one delivery. The arguments of its kind begin at ARGV[position]. Port of _rules/transitions.py.
local function settle(task, outcome, ago, ARGV, position, correction, ran_for, claim)
  local queue = load_queue(task.texts.queue)
  local partition, is_returned = get_partition(queue, partition_code(task)), outcome.returns_task
  local action = outcome.action
  -- a run is settled in order
  if partition.ordered and partition.run[1][2] ~= ready_member(task) and not is_returned then return '0' end
  time_share.record_duration(queue, task, tonumber(ran_for or ago))
  local claimed_at, uncalled
  if claim then claimed_at, uncalled = match(claim, '^(-?%d+),(%d)$') end
  if uncalled == '1' then return_tokens(queue, task, partition, tonumber(claimed_at)) end
  if partition.rate or partition.rate_usage or partition.is_metered then
    record_usage(queue, task, partition, outcome, ARGV[position], correction, uncalled == '1')
  end
  local blocked_until = task.numbers.lent and customer_blocked_until(outcome, ARGV[position])
  if task.numbers.lent then
    customers.take_back(queue, task, blocked_until)
    partition = get_partition(queue, task.texts.partition)
  end
  local awaited = outcome.suspends and ARGV[position + 1]
  if ago ~= '' then task.started_at = now - ago end
  if correction and task.texts.limit then
    local claimed_at, pause = match(correction, ',(%d+),(%d+)$')
    limits.correct(task, (limits.partition_budget.amounts(task, correction)), tonumber(claimed_at), tonumber(ago))
    if pause ~= '0' then limits.pause(task.texts.limit, now + pause) end
  end
  local acked = action == 'ack'
  if partition.ordered and not acked and not is_returned then set(task, 'keeps_partition', 1) end
  if outcome.uses_attempt then task.attempts = task.attempts + 1 end
  local forced = not acked and (endings.forced_state(task) or action == 'expire' and 'E')
  if action == 'fail' and forced == 'E' and endings.can_hold(task) then forced = false end
  local error_text, traceback = ARGV[position + 1], ARGV[position + 2] -- of a retry or a failure
  if action == 'retry' then
    local delay = tonumber(match(ARGV[position], '^%d+'))
    local again_at = delay > 0 and not forced and now + delay
    endings.log_attempt(task, 'retry', error_text, traceback, again_at)
  end
  if action == 'fail' then endings.log_attempt(task, 'dead', error_text, traceback) end
  local failure = action == 'fail' and not forced
    and '"reason":' .. ARGV[position] .. (error_text ~= '' and ',"error":' .. error_text or '')
    .. (traceback ~= '' and ',"traceback":' .. traceback or '')
  local holds_partition = failure and endings.effects_of(queue, task, 'F', failure).holds_order
  if partition.ordered and (holds_partition or not (acked or action == 'fail')) then
    hand_back_rest(queue, task, partition, tonumber(claimed_at or 0))
  end
  release(queue, task, partition)
  if acked then
    finish(queue, task, 'S', outcome.has_result and '"result":' .. ARGV[position] or '')
  elseif forced then
    task.is_handed_back = is_returned
    finish(queue, task, forced)
  elseif failure then
    finish(queue, task, 'F', failure, outcome.reports_death or false)
  elseif is_returned then
    if action == 'leave' then
      local version, body = ARGV[position], ARGV[position + 1]
      relabel(queue, task, 'version', version)
      task.text, task.body = body, 1
    elseif action == 'replace_limit' then
      local limit_key, terms, number, body = unpack(ARGV, position, position + 3)
      replace_limit(queue, task, limit_key, terms, number)
      task.text, task.body = body, 1
      queue.limited, queue.dirty = true, true
    end
    make_ready(queue, task, partition)
  elseif action == 'wait_for_steps' then
    if task.texts.limit then replace_limit(queue, task, '', '', '') end
    local workflow_id, body = ARGV[position], ARGV[position + 1]
    task.text, task.body = body, 1
    delay_task(queue, task, partition, steps.begin(workflow_id, task) and steps.UNKNOWN - now or 0, false, true)
  else
    if outcome.has_new_body then
      local body, max_attempts = ARGV[position + 3], tonumber(ARGV[position + 4])
      task.text, task.body = body, 1
      set(task, 'max_attempts', max_attempts)
    end
    local delay, blocks_partition = match(ARGV[position], '^(%d+),(%d)$')
    if awaited and not suspend(task, awaited) then delay = 0 end
    delay_task(queue, task, partition, tonumber(delay), blocks_partition == '1', outcome.suspends, blocked_until)
  end
  update_eligibility(queue, partition)
  return '1'
end

-- Read the partitions of these tasks together. Records without a partition need not be parsed for that.
local function load_partitions_of(ids)
  local codes = {}
  for i = 1, #ids do
    local task = match(raw[ids[i]] or '', pattern.MAYBE_PARTITIONED) and load_task(ids[i])
    if task and task.texts.partition then
      local name = task.texts.queue
      codes[name] = codes[name] or {}
      codes[name][#codes[name] + 1] = task.texts.partition
    end
  end
  for name, list in pairs(codes) do load_partitions(load_queue(name), list) end
end

-- @body

local queue_count, names = ARGV[3], {}
for i = 1, queue_count do names[i] = ARGV[3 + i] end
local position = 4 + queue_count -- of the first group of deliveries

load_queues(names)
local ids, start_ages, positions, n = {}, {}, {}, 0
local corrections, claims = {}, {}
if sub(ARGV[position], 1, 1) == 'c' then
  for index, text in gmatch(ARGV[position + 2], pattern.ID_AND_AGO) do corrections[tonumber(index)] = text end
end
while ARGV[position + 1] do
  for id, ago in gmatch(ARGV[position + 1], pattern.ID_AND_AGO) do
    n = n + 1
    ids[n], start_ages[n], positions[n] = id, ago, position
  end
  local outcome = OUTCOMES[sub(ARGV[position], 1, 1)]
  if outcome.has_claims then
    for index, text in gmatch(ARGV[position + 2], pattern.ID_AND_AGO) do claims[tonumber(index)] = text end
  end
  position = position + 2 + outcome.argument_count
end
local flows, shares_time, durations = false, false, {}
for i = 1, #names do
  local queue = queues[names[i]]
  promote(queue)
  flows, shares_time = flows or queue.flows > 0, shares_time or queue.share == 'time'
end
for index, ran_for in gmatch(shares_time and sub(ARGV[position] or '', 2) or '', pattern.ID_AND_AGO) do
  durations[tonumber(index)] = ran_for
end
load_tasks(ids)
if flows then load_partitions_of(ids) end

local reply = {}
for i = 1, n do
  local id, ago, first = ids[i], start_ages[i], positions[i]
  local kind, _, epoch = match(ARGV[first], pattern.KIND_QUEUE_EPOCH)
  local outcome = OUTCOMES[kind]
  if outcome.action == 'ack' and ack_as_text(id, epoch, ago, outcome.has_result and ARGV[first + 2] or nil) then
    reply[i] = '1'
  else
    local task = load_task(id)
    local holds = task and task.state == 'R' and task.epoch == tonumber(epoch)
    reply[i] = holds and settle(task, outcome, ago, ARGV, first + 2, corrections[i], durations[i], claims[i]) or '0'
  end
end
for i = 1, #queue_list do finish_operation(queue_list[i]) end
commit()
return concat(reply) .. (steps.some_left() and '+' or '')
