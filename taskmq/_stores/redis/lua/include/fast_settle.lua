-- The fast path of settle.lua, which describes the arguments. It stores only successes.
--
-- A queue has these fields:
--   finished_count  the number of its tasks that have succeeded
--   leases, done    the ZREM of their leases, and the ZADD of their deletion times
--   spec_counts     the change in its number of tasks, by spec
--   ends            false, or three items for each task that changes a partition or a time share: the task's strings,
--                   its ready member and its duration
--   token_count     the number of waiters to wake
--
-- @export ack_as_text

local keys_of, parse_queue, get_partition = fast_queue.keys_of, fast_queue.parse, partition_state.get

local WITHOUT_RESULT, WITH_RESULT, CORRECTIONS, DURATIONS = 65, 97, 99, 116 -- the first bytes of groups: A, a, c and t

-- Store a single success without tables. Returns whether it was stored. If not, the caller treats it as a batch of one.
local function ack_single_task(name, group_header, task, result)
  local id, ago = match(task, pattern.ONE_ID_AND_AGO)
  local kind, _, epoch = match(group_header, pattern.KIND_QUEUE_EPOCH)
  if not id or kind ~= (result and 'a' or 'A') or is_step(id) then return false end
  local keys, call = keys_of(name), redis.call
  local key = keys.task .. id
  local values = call('MGET', keys.conf, keys.state, key)
  local settings, state = parse_queue(values[1], values[2])
  if not state or state.flows > 0 or settings.max_running or not values[3] then return false end
  local text, lease, spec, deleted_at, texts = as_text.succeeded(id, values[3], epoch, ago, result)
  if not text or texts.queue ~= name or texts.partition then return false end

  call('MSET', key, text)
  call('ZREM', keys.leases, lease)
  call('ZADD', keys.done, deleted_at, id)
  call('HINCRBY', keys.counts, 'h' .. to_text(decode_two(spec)), '-1')
  return true
end

-- ── arguments ──

-- Parse the groups from ARGV[position] on, and add the keys of their tasks to `read_command`. Returns nil unless all
-- are successes of different tasks. The result has three items for each task: its id, how long ago it started, and the
-- position of its group.
local function parse_successes(ARGV, position, last, read_command)
  local successes, count, length = {nil, nil, nil}, 0, #read_command
  local task_prefix, seen_ids = shared_prefix .. 't:', nil
  while position <= last do
    local kind = byte(ARGV[position])
    if kind == DURATIONS then break end
    if kind ~= WITHOUT_RESULT and kind ~= WITH_RESULT and kind ~= CORRECTIONS then return nil end
    for id, ago in gmatch(ARGV[position + 1], pattern.ID_AND_AGO) do
      if count > 0 then
        seen_ids = seen_ids or {[successes[1]] = true}
        if seen_ids[id] or count == MAX_FAST_TASKS then return nil end
        seen_ids[id] = true
      end
      count = count + 1
      read_command[length + count] = task_prefix .. id
      successes[3 * count - 2] = id
      successes[3 * count - 1] = ago
      successes[3 * count] = position
    end
    position = position + (kind == WITHOUT_RESULT and 2 or 3)
  end
  return successes, position <= last and ARGV[position] or ''
end

-- Return the durations of the tasks by their index.
local function parse_durations(text)
  local durations = {nil}
  for index, duration in gmatch(text, pattern.INDEX_AND_DURATION) do durations[to_number(index)] = duration end
  return durations
end

-- ── queues ──

-- Return a queue with the fields for its finished tasks, or nil if it needs the general path.
local function open_queue(name, conf, state_text)
  local settings, state = parse_queue(conf, state_text, false, true)
  if not state or (settings.aging > 0 and settings.share and state.flows > 0) then return nil end
  local keys = keys_of(name)
  local queue = fast_queue.open(name, keys, settings, state)
  queue.finished_count = 0
  queue.leases = {'ZREM', keys.leases, nil}
  queue.done = {'ZADD', keys.done, nil, nil}
  queue.spec_counts = {a = nil}
  queue.ends = false
  queue.shares_time = state.flows > 0 and settings.share == 'time'
  return queue
end

local function write_queue(queue)
  local call, keys = redis.call, queue.keys
  if queue.state.ranked and (queue.ends or queue.settings.max_running) then changes.record_change(queue.name, call) end
  call(unpack(queue.leases))
  call(unpack(queue.done))
  for spec, difference in next, queue.spec_counts do
    call('HINCRBY', keys.counts, 'h' .. to_text(decode_two(spec)), to_text(difference))
  end
  if queue.ends then partition_state.write(queue) end
  if queue.token_count > 0 then fast_queue.push_tokens(keys, queue.token_count) end
end

-- ── partitions ──

-- Return the codes of the partitions in `ends`: a lent task's order and then its customer, and one code for a run.
local function codes_in(ends)
  local codes, count = {nil, nil}, 0
  for i = 1, #ends, 3 do
    local texts = ends[i]
    if texts.customer then
      codes[count + 1] = texts.partition
      codes[count + 2] = texts.customer
      count = count + 2
    elseif texts.partition and texts.partition ~= codes[count] then
      count = count + 1
      codes[count] = texts.partition
    end
  end
  return codes
end

-- Apply a queue's successes to its partitions and time shares. Returns nil if the general path is needed.
local function end_tasks(queue, mset)
  local ends, clocks, codes = queue.ends, queue.clocks, codes_in(queue.ends)
  local state_texts, details_texts, position = NONE, NONE, 0 -- the position in `codes`
  if codes[1] then state_texts, details_texts = partition_state.read_many(queue, codes) end
  queue.loans = NONE
  for i = 1, #ends, 3 do
    local texts, member = ends[i], ends[i + 1]
    local code, partition = texts.customer or texts.partition, queue.plain
    if code then
      position = position + (texts.customer and 2 or code ~= codes[position] and 1 or 0)
      partition = get_partition(queue, code, state_texts[position], details_texts[position])
      if not partition or partition.running == 0 then return nil end
    end
    if clocks.timed_queue and queue.flows > 0 then
      clocks:record_end(partition, sub(member, 1, 1), tonumber(ends[i + 2]), texts)
    end
    if code and not fast_partitions.end_task(queue, partition, member) then return nil end
    if texts.customer and not fast_customers.end_loan(queue, texts.partition, state_texts[position - 1], member) then
      return nil
    end
  end
  return queue.loans == NONE or fast_customers.lend_next_tasks(queue, mset)
end

-- ── the operation ──

-- Add the records of the successes to an MSET, and their other changes to their queues. `records[offset + i]` is the
-- stored record of the i-th. Returns the ids and lives of the workflow steps, or nil if the general path is needed.
local function finish_tasks(ARGV, successes, durations_text, opened_queues, records, offset, mset)
  local step_ids, step_lives, task_prefix = NONE, NONE, shared_prefix .. 't:'
  local group_position, queue, epoch, result, durations
  for i = 1, #successes / 3 do
    local record, id, ago, position = records[offset + i], successes[3 * i - 2], successes[3 * i - 1], successes[3 * i]
    if position ~= group_position then
      local kind, queue_index, group_epoch = match(ARGV[position], pattern.KIND_QUEUE_EPOCH)
      group_position, queue, epoch = position, opened_queues[to_number(queue_index)], group_epoch
      result = kind == 'a' and ARGV[position + 2]
    end
    if not record then return nil end
    local text, lease, spec, deleted_at, texts = as_text.succeeded(id, record, epoch, ago, result)
    if not text or texts.queue ~= queue.name then return nil end
    if texts.limit and not fast_limits.count_end(texts) then return nil end
    if is_step(id) then
      if step_ids == NONE then step_ids, step_lives = {}, {} end
      step_ids[#step_ids + 1] = id
      step_lives[#step_ids] = slot_name and match(match(record, pattern.LINES_2_AND_3), pattern.REPLAYS) or '0'
    end
    if texts.partition or queue.shares_time then
      if queue.settings.aging > 0 then return nil end
      durations = durations or queue.shares_time and parse_durations(durations_text)
      local ends, member, duration = queue.ends, sub(record, 2, 12) .. id, durations and durations[i] or ago
      if ends then
        local length = #ends
        ends[length + 1] = texts
        ends[length + 2] = member
        ends[length + 3] = duration
      else
        queue.ends = {texts, member, duration}
      end
    end
    mset[2 * i] = task_prefix .. id
    mset[2 * i + 1] = text
    local count, done, spec_counts = queue.finished_count + 1, queue.done, queue.spec_counts
    queue.finished_count, queue.leases[count + 2], done[2 * count + 1] = count, lease, deleted_at
    done[2 * count + 2] = id
    spec_counts[spec] = (spec_counts[spec] or 0) - 1
  end
  return step_ids, step_lives
end

-- Store successes. The arguments of settle.lua are ARGV[first] to ARGV[last]. In an exchange, the second result may be
-- what read_queues in fast_claim.lua would now return for the only queue.
function fast_path.settle(ARGV, first, last)
  local has_one_group = last <= first + 4 and byte(ARGV[last]) ~= DURATIONS -- tasks in partitions have durations
  if has_one_group and ack_single_task(unpack(ARGV, first + 1, last)) then return '1' end
  local queue_count, keys, call = to_number(ARGV[first]), keys_of(ARGV[first + 1]), redis.call
  if queue_count > MAX_FAST_QUEUES then return nil end
  local read_command = {'MGET', keys.conf, keys.state, keys.clocks, nil, nil, nil, nil}
  local reads_for_claim = defers_wakes and queue_count == 1 and keys.had_partitions
  if reads_for_claim then
    read_command[5], read_command[6], read_command[7] = keys.served, keys.aside, keys.fanouts
    read_command[8] = keys.inherited
    read_command[9] = keys.paused
  end
  for i = 2, queue_count do
    keys = keys_of(ARGV[first + i])
    read_command[3 * i - 1], read_command[3 * i], read_command[3 * i + 1] = keys.conf, keys.state, keys.clocks
  end
  local records_offset = #read_command - 1
  local successes, durations_text = parse_successes(ARGV, first + queue_count + 1, last, read_command)
  if not successes then return nil end
  local values, opened_queues = call(unpack(read_command)), {nil}
  for i = 1, queue_count do
    opened_queues[i] = open_queue(ARGV[first + i], values[3 * i - 2], values[3 * i - 1])
    if not opened_queues[i] then return nil end
  end

  partition_state.begin()
  fast_limits.begin()
  local mset = {'MSET', nil, nil, nil, nil, nil, nil, nil, nil}
  local step_ids, step_lives =
    finish_tasks(ARGV, successes, durations_text, opened_queues, values, records_offset, mset)
  if not step_ids then return nil end
  for i = 1, queue_count do
    local queue = opened_queues[i]
    if queue.ends then
      partition_state.open(queue, values[3 * i])
      if not end_tasks(queue, mset) then return nil end
      values[3 * i - 1] = partition_state.save(queue, mset) or values[3 * i - 1]
      values[3 * i] = queue.clocks.text
    end
  end
  local step_commands = step_ids == NONE and NONE or steps.count_successes(step_ids, step_lives)
  if not step_commands then return nil end
  for i = 1, queue_count do
    local queue = opened_queues[i]
    local wake_count = (queue.settings.max_running and queue.finished_count or 0) + (queue.ends and queue.wakes or 0)
    queue.token_count = wake_count > 0 and to_wake(queue.name, wake_count) or 0
  end

  call(unpack(mset))
  fast_limits.write()
  for i = 1, #step_commands do call(unpack(step_commands[i])) end
  for i = 1, queue_count do write_queue(opened_queues[i]) end
  local reply = successes[4] and string.rep('1', #successes / 3) or '1'
  if not reads_for_claim or step_ids ~= NONE then return reply end
  local conf, state_text, clocks_text, service, aside, fanouts, inherited, paused = unpack(values, 1, 8)
  local queue = opened_queues[1]
  return reply,
    {conf, state_text, service, inherited, paused, clocks_text, aside, fanouts, queue.ends and queue.at_rate_until}
end

-- Store a plain task's success by string operations, for the general path. Returns whether the task was plain.
local function ack_as_text(id, epoch, ago, result)
  local record = tasks[id] == nil and raw[id]
  if not record then return false end
  local text, lease, spec, deleted_at, texts = as_text.succeeded(id, record, epoch, ago, result)
  if not text or texts.partition or texts.limit or (slot_name and is_step(id)) then return false end
  local queue = load_queue(texts.queue)
  if queue.needs_general_path or (queue.share == 'time' and queue.flows > 0) then return false end
  if is_step(id) then steps.ended[#steps.ended + 1] = {id = id, succeeded = true} end
  raw[id] = text
  local length = #sets
  sets[length + 1], sets[length + 2] = shared_prefix .. 't:' .. id, text
  zrem(queue_set(queue, 'leases'), lease)
  zadd(queue_set(queue, 'done'), id, tonumber(deleted_at))
  count(queue, 'h' .. decode_two(spec), -1)
  queue.started = queue.started - 1
  if queue.max_running then wake(queue.name, 1) end
  update_eligibility(queue, queue.plain)
  return true
end
