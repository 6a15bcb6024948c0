-- The fast path: loading and storing the partitions of a strict queue. Nothing is written before `write`.
--
-- A partition has the fields of partitions.lua and details.lua that clocks.lua, time_share.lua and partition_rate.lua
-- use, so that both paths share that code. It is cheaper because it keeps only the first member of its ready list:
--   key                   its ready list
--   head                  the first member of that list, or false. It is nil while an ordered partition runs a task
--   has_token             whether this operation wakes a waiter for that head
--   tag_priority          the priority at which it is in the serving order, or false
--   tag                   false while only its score in the serving order has the tag
--   run                   its running tasks, as in its state string
--   stored                its stored state string, or false
--   turn_set, turn_score  its stored entry in the serving order
--   stored_block          its stored member of blocks:<q>
--   is_changed            whether `save` must store it; `is_block_changed` says the same of its block
--
-- @export PRIORITY_SCORES partition_state

local partition_state = {}

local key_of_spec, parse_settings = fast_queue.key_of_spec, memoized(as_text.partition_settings)
local PRIORITY_SCORES = {} -- the results of priority_score by `tag_priority`, which save a call for each use
for priority = 0, 9 do PRIORITY_SCORES[priority .. ''] = (9 - priority) * PRIORITY_STEP end

local MAX_REUSED_TABLES = 64
local reused_tables, used_count = {}, 0

-- Make the partition tables of the previous operation available.
function partition_state.begin() used_count = 0 end

-- Add the fields for changing partitions to a queue (fast_queue.open). The last two arguments are the value of
-- clocks:<q> and the time in time_share.lua, or nil if they have not been read.
function partition_state.open(queue, clocks_text, at_rate_until)
  local state, settings = queue.state, queue.settings
  local shares_time = settings.share == 'time'
  queue.clocks = queue.clocks or Clocks.of(queue.name)
  queue.clocks:reuse(state.v, clocks_text, shares_time and queue)
  queue.plain = shares_time and {code = '', plain = true, weight = 1} -- only time shares charge unpartitioned tasks
  queue.at_rate_until = at_rate_until or false
  queue.plan = settings.plan or NONE
  queue.flows = state.flows
  queue.due = state.due or false
  queue.plain_live = state.plain_live
  queue.only_turn_set = #state.specs == 1 and queue.keys.turns[1] or false
  queue.wakes = 0
  queue.partitions = {a = nil, b = nil}
  queue.additions = {a = nil, b = nil, c = nil, d = nil}
  queue.removals = NONE
end

-- ── buffered commands, one for each key ──

-- Add two arguments to the ZADD or HSET of a key.
local function add(queue, command_name, key, first, second)
  local command = queue.additions[key]
  if command then
    local length = #command
    command[length + 1] = first
    command[length + 2] = second
  else
    queue.additions[key] = {command_name, key, first, second}
  end
end

-- Add a member or field to the ZREM or HDEL of a key.
local function remove(queue, command_name, key, member)
  local removals = queue.removals
  local command = removals[key]
  if command then
    command[#command + 1] = member
  elseif removals == NONE then
    queue.removals = {[key] = {command_name, key, member}, a = nil}
  else
    removals[key] = {command_name, key, member}
  end
end

function partition_state.write(queue)
  local call = redis.call
  for _, command in next, queue.removals do call(unpack(command)) end
  for _, command in next, queue.additions do call(unpack(command)) end
end

-- ── loading ──

-- Return the set of the serving order for a partition with this head.
local function turn_set_of(queue, head)
  return queue.only_turn_set or key_of_spec(queue.keys, queue.name, 'turns', spec_in(head))
end

local function read_head(key) return redis.call('ZRANGE', key, '0', '0')[1] or false end

-- Take the tag of a partition without a state string from its score in the serving order, which is read if it is nil.
function partition_state.read_tag(partition, score)
  partition.turn_score = score or redis.call('ZSCORE', partition.turn_set, partition.code) + 0
  partition.tag = partition.turn_score % PRIORITY_STEP
end

-- Return whether a partition has the settings of the queue's plan, which roll_out.lua may not have copied yet.
local function follows_plan(partition, plan)
  local declared = partition.declared or NONE
  return (not plan.max_running or plan.max_running == (declared.max_running or partition.max_running))
    and (not plan.rate or plan.rate == (declared.rate or partition.rate))
end

local function clear_details(partition)
  partition.places = false
  partition.granted = false
  partition.durations = false
  partition.rate = false
  partition.rate_usage = false
  partition.keeps_usage = false
end

-- Fill a partition from its state string. Returns whether it is in the serving order, or nil if it needs the general
-- path. `details_text` is read if it is nil and needed.
local function parse_state(queue, partition, state_text, details_text)
  local is_live, tag, settings_text, blocked_until, blocked_seq, running, run =
    match(state_text, pattern.SIMPLE_PARTITION)
  if not is_live then return nil end
  local settings = parse_settings(settings_text)
  partition.tag = tag + 0
  partition.weight = settings.weight
  partition.max_running = settings.max_running
  partition.aside = settings.aside
  partition.declared = settings.is_overridden and partition_settings.read_declared(queue, partition.code)
  partition.running = to_number(running)
  partition.run = run
  if blocked_until ~= '' then
    partition.blocked_until, partition.blocked_seq = blocked_until + 0, blocked_seq
    partition.stored_block = blocked_seq .. partition.code
  end
  local has_details = partition.declared or (byte(tag) == 48 and tag ~= '0') -- '0'
  if has_details then details.load(queue, partition, details_text) end
  if has_details and (partition.declared and partition.declared.budget or partition.keeps_usage
    or (partition.rate_usage or NONE).deferred)
  then
    return nil
  end
  if queue.state.limited and (partition.granted or partition.aside > 0) then return nil end
  if settings.has_customers or not (partition.ordered or follows_plan(partition, queue.plan)) then return nil end
  return is_live == '1'
end

-- Return the partition with this state string, or nil if it needs the general path. `key` is its ready list. The last
-- two arguments are read if they are nil. Every field of a reused table is reset here or in fast_turns.lua.
local function load(queue, code, key, state_text, details_text, head)
  used_count = used_count + 1
  local partition = reused_tables[used_count]
  if not partition then
    partition = {}
    if used_count <= MAX_REUSED_TABLES then reused_tables[used_count] = partition end
  end
  partition.code = code
  partition.key = key
  partition.ordered = byte(code) == 33 -- '!'
  partition.stored = state_text
  partition.has_token = false
  partition.is_changed = false
  partition.is_block_changed = false
  partition.blocked_until = false
  partition.blocked_seq = false
  partition.stored_block = false
  partition.stored_details = false
  clear_details(partition)
  local is_live
  if state_text then
    is_live = parse_state(queue, partition, state_text, details_text)
    if head == nil and is_live ~= nil and partition.run == '' then head = read_head(key) end
    if is_live == nil or (is_live and not head) then return nil end
  else -- it is in the serving order if it has a ready task, and does not exist otherwise
    if head == nil then head = read_head(key) end
    local plan = head and not partition.ordered and queue.plan or NONE
    is_live, partition.tag, partition.max_running, partition.rate =
      head, not head and 0, plan.max_running or false, plan.rate or false
    partition.weight, partition.aside, partition.declared, partition.running, partition.run = 1, 0, false, 0, ''
  end
  partition.head = head
  partition.exists = state_text or head
  partition.tag_priority = is_live and sub(head, 1, 1)
  partition.turn_set = is_live and turn_set_of(queue, head)
  partition.turn_score = is_live and partition.tag and PRIORITY_SCORES[partition.tag_priority] + partition.tag
  queue.partitions[code] = partition
  return partition
end

-- Return a partition, or nil if it needs the general path. The last two arguments are read if they are nil.
function partition_state.get(queue, code, state_text, details_text)
  local partition = queue.partitions[code]
  if partition then return partition end
  if state_text == nil then state_text = redis.call('HGET', queue.keys.flows, code) end
  return load(queue, code, queue.keys.part .. code, state_text, details_text)
end

-- Return the state strings of these partitions. Also return their details if nearly all partitions of the queue have
-- some, which is so with time shares and with a plan's rate.
function partition_state.read_many(queue, codes)
  local state_texts = redis.call('HMGET', queue.keys.flows, unpack(codes))
  if not (queue.plain or queue.plan.rate) then return state_texts, NONE end
  if not queue.plain or queue.at_rate_until then
    return state_texts, redis.call('HMGET', queue.keys.details, unpack(codes))
  end
  local details_texts = redis.call('HMGET', queue.keys.details, '', unpack(codes))
  queue.at_rate_until = details.at_rate_until(table.remove(details_texts, 1))
  return state_texts, details_texts
end

-- ── storing ──

-- Store the details of a partition if they have changed. Returns whether it has any.
local function save_details(queue, partition)
  local text, key = details.text(partition), queue.keys.details
  if text ~= (partition.stored_details or '') then
    if text == '' then remove(queue, 'HDEL', key, partition.code) else add(queue, 'HSET', key, partition.code, text) end
  end
  return text ~= ''
end

local function save_block(queue, partition)
  local member = partition.blocked_until and partition.blocked_seq .. partition.code
  if partition.stored_block and partition.stored_block ~= member then
    remove(queue, 'ZREM', queue.keys.blocks, partition.stored_block)
  end
  if member then add(queue, 'ZADD', queue.keys.blocks, int_text(partition.blocked_until), member) end
end

-- Store a partition's entry in the serving order, block, details and state string. Port of `sync` in partitions.lua.
local function save_partition(queue, partition)
  local code, priority, turn_set = partition.code, partition.tag_priority, nil
  if priority then
    turn_set = turn_set_of(queue, partition.head)
    local score = PRIORITY_SCORES[priority] + partition.tag
    if score ~= partition.turn_score or turn_set ~= partition.turn_set then
      add(queue, 'ZADD', turn_set, format('%d', score), code)
    end
  end
  if partition.turn_set and partition.turn_set ~= turn_set then remove(queue, 'ZREM', partition.turn_set, code) end
  if partition.is_block_changed then save_block(queue, partition) end
  local has_details = (partition.stored_details or partition.places or partition.durations or partition.rate)
    and save_details(queue, partition)
  if partition.exists and (partition.max_running or not priority or partition.running > 0 or partition.weight ~= 1
    or partition.aside > 0 or partition.declared or has_details)
  then
    local text = as_text.simple_partition(partition, has_details)
    if text ~= partition.stored then add(queue, 'HSET', queue.keys.flows, code, text) end
  elseif partition.stored then
    remove(queue, 'HDEL', queue.keys.flows, code)
  end
end

-- Buffer the commands for the changed partitions, and add the queue's clocks and state to an MSET. Returns the state
-- string if it has changed.
function partition_state.save(queue, mset)
  for _, partition in next, queue.partitions do
    if partition.is_changed then save_partition(queue, partition) end
  end
  if queue.plain and queue.plain.stored_details then save_details(queue, queue.plain) end
  queue.clocks:save(mset)
  local state = queue.state
  if queue.flows ~= state.flows or queue.due ~= (state.due or false) or queue.plain_live ~= state.plain_live then
    local length, state_text = #mset, fast_queue.state_after(state, queue.plain_live, queue.flows, queue.due)
    mset[length + 1] = queue.keys.state
    mset[length + 2] = state_text
    return state_text
  end
end

partition_state.add, partition_state.remove = add, remove
partition_state.load, partition_state.read_head, partition_state.clear_details = load, read_head, clear_details
