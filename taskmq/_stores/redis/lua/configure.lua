-- Change the settings of queues.
--
-- ARGV   3 the mode: "seed" sets only queues that were never configured, "overwrite" sets all, "pause", "resume",
--        or "change", which sets one queue if its settings are still as the caller read them.
--        Then each queue's name and conf (format.lua; "" for "pause" and "resume"), and for "change" also the
--        conf that the caller read
-- reply  each queue's previous conf, or "" if it had none. For "change", {"1"}, or {"0"} if nothing was changed

-- Recompute the scores of a ready list for the queue's order. Only the timestamps of each record are kept.
local function rescore(queue, sorted_set)
  local members, first, first_score = redis.call('ZRANGE', sorted_set.key, 0, -1), zfirst(sorted_set)
  for from = 1, #members, 1000 do
    local last_index, keys = min(from + 999, #members), {}
    if queue.aging > 0 then
      for i = from, last_index do keys[#keys + 1] = shared_prefix .. 't:' .. id_in(members[i]) end
    end
    local records = keys[1] and redis.call('MGET', unpack(keys)) or NONE
    for i = from, last_index do
      local member, line_2 = members[i], match(records[i - from + 1] or '', pattern.LINES_2_AND_3)
      local numbers = line_2 and numbers_in(line_2) or {created_at = now}
      local score =
        ready_score(queue, {priority = tonumber(priority_in(member)), seq = seq_in(member), numbers = numbers})
      zadd(sorted_set, member, member == first and first_score < 0 and score - ordered.STARTED_OFFSET or score)
    end
  end
  sorted_set.read_all = true -- all members are now among this call's changes
end

-- Read the partitions of a queue, except the idle ones, into its `partition_of`.
local function load_all_partitions(queue)
  cache_partitions(queue)
  local texts, turns = redis.call('HGETALL', queue_key('flows', queue.name)), sets_of_specs(queue, 'turns')
  for i = 1, #texts, 2 do
    queue.read_texts[texts[i]] = texts[i + 1]
    if not match(texts[i + 1], pattern.IDLE_PARTITION) then get_partition(queue, texts[i]) end
  end
  for i = 1, #turns do
    for _, member in ipairs(redis.call('ZRANGE', turns[i].key, 0, -1)) do
      local name = code_in_turn(queue.aging > 0, member)
      queue.read_texts[name] = queue.read_texts[name] or false
      get_partition(queue, name)
    end
  end
end

local function reorder_partition(queue, partition)
  local head = partition.ordered and partition.live and zfirst(partition.line)
  rescore(queue, partition.line)
  local displaced = head and head ~= zfirst(partition.line) and load_task(id_in(head))
  if displaced then limits.revoke(queue, displaced) end
  if partition.parked then
    local heads = zset(object_key('heads', queue.name, partition.code))
    rescore(queue, heads)
    partition.parked, partition.parked_score = zfirst(heads)
  end
  local running = partition.run
  partition.run, partition.running = NONE, partition.running - #running
  for i = 1, #running do
    local task = load_task(id_in(running[i][2]))
    ordered.add_running(partition, task and ready_score(queue, task) or running[i][1], running[i][2])
  end
  head, partition.places, partition.granted = zfirst(partition.line), nil, nil
  -- All partitions restart with the same tag.
  partition.tag, partition.tag_priority = 0, head and Clocks.priority_of(queue, head)
  update_eligibility(queue, partition)
end

-- Sort all tasks by the new order, and reset the turns of partitions. This is one call for a
-- queue of any length, because no script could read a queue with scores from both orders.
local function reorder(queue, aging)
  load_all_partitions(queue)
  queue.aging, queue.share, queue.plain.tag, queue.dirty = aging, false, 0, true
  details.of(queue, queue.plain).granted = nil
  Clocks.of_queue(queue):reset_unpartitioned()
  for _, ready_list in ipairs(sets_of_specs(queue, 'line')) do rescore(queue, ready_list) end
  for _, partition in pairs(queue.partition_of) do
    if partition.exists then reorder_partition(queue, partition) end
  end
  if queue.limited then limits.reorder(queue) end
  customers.lend_heads(queue)
  release_missed_slots(queue)
end

local function count_running_unpartitioned(queue)
  local running_count = 0
  for _, lease in ipairs(redis.call('ZRANGE', queue_key('leases', queue.name), 0, -1)) do
    local stored_task = redis.call('GET', shared_prefix .. 't:' .. lease_member.id(lease))
    local _, texts = match(stored_task or '', pattern.LINES_2_AND_3)
    if texts and not texts_in(texts).partition then running_count = running_count + 1 end
  end
  return running_count
end

-- Apply a change of `order`, `aging_step` or `share`.
local function change_turns(queue, settings)
  if settings.aging == queue.aging and settings.share == queue.share then return end
  if queue.share == 'time' or settings.share == 'time' then
    Clocks.of_queue(queue):expire_accounts()
    time_share.reset(queue)
  end
  if settings.share == 'time' then time_share.unpartitioned(queue).running = count_running_unpartitioned(queue) end
  if settings.aging ~= queue.aging then reorder(queue, settings.aging) end
  if queue.aging == 0 or (not queue.share) == (not settings.share) then return end
  sync(queue) -- the serving order after a change of `order`
  queue.share = settings.share or false
  for member in walk(sets_of_specs(queue, 'turns'), 1000, 1000) do Clocks.renew_turn(queue, member) end
end

-- Record which settings of a new plan roll_out.lua must copy into the partitions.
local function begin_rollout(queue, plan)
  local former_plan, key = queue.plan or NONE, queue_key('rollout', queue.name)
  local function is_changed(name) return plan[name] ~= former_plan[name] end
  if queue.flows == 0 or not (is_changed('max_running') or is_changed('rate') or is_changed('budget')) then return end
  local unfinished = redis.call('GET', key) or '0'
  local rollout = int_text(max(now, match(unfinished, '%d+') + 1))
  for _, name in ipairs({'max_running', 'rate', 'budget'}) do
    if is_changed(name) or match(unfinished, name) then rollout = rollout .. ' ' .. name end
  end
  write('SET', key, rollout)
end

-- @body

local mode, first_queue, expected_conf = ARGV[3], 4, ARGV[6]

local reply = {}
if mode == 'change' and (load_queue(ARGV[first_queue]).conf or '') ~= expected_conf then return {'0'} end
for i = first_queue, mode == 'change' and first_queue or #ARGV, 2 do
  local queue = load_queue(ARGV[i])
  local old, conf = queue.conf or '', ARGV[i + 1]
  local set_before = match(old, pattern.CONFIGURED) ~= nil
  if mode == 'pause' or mode == 'resume' then
    conf = as_text.paused(old, mode == 'pause')
  elseif mode == 'seed' and set_before then
    conf = nil
  else
    local new = settings_of(conf)
    if new.rate ~= queue.rate or new.token_cost ~= queue.token_cost or new.burst ~= queue.burst
      or new.is_window ~= queue.is_window
    then
      take_service(queue, redis.call('GET', queue_key('served', queue.name)))
      queue.level, queue.level_at, queue.service_changed = nil, nil, true -- a new rate starts with a full bucket
    end
    begin_rollout(queue, new.plan or NONE)
    change_turns(queue, new)
    write('DEL', queue_key('budgetconf', queue.name)) -- a worker of 3.0 would restore a removed budget from its copy
  end
  if conf then write('SET', queue_key('conf', queue.name), conf) end
  wake(queue.name, math.huge) -- wake all waiters
  reply[#reply + 1] = set_before and old or ''
end
commit()
return mode == 'change' and {'1'} or reply
