-- The fast path of enqueue.lua, which describes the arguments.

local keys_of, key_of_spec, parse_queue = fast_queue.keys_of, fast_queue.key_of_spec, fast_queue.parse
local push_tokens = fast_queue.push_tokens

local FIRST_MESSAGE = 8 -- its position in a call with one queue and one spec
local PLAIN_SIZE, SPECIAL_SIZE = 3, 8 -- the number of arguments of a message
local ID, TEXT, TIMES, CODE, KEY, LIMIT = 1, 2, 3, 4, 5, 7 -- their offsets
local MAX_TAGS = 2000

-- Store a single task, as `enqueue()` sends it, without tables and with one read less. Returns whether it was stored.
-- If not, the caller treats it as a batch of one.
local function store_single_task(name, spec_name, priority, id, text)
  local keys, call = keys_of(name), redis.call
  local key = keys.task .. id
  local values = call('MGET', keys.conf, keys.state, keys.seq, key)
  local settings, state = parse_queue(values[1], values[2])
  if not state or values[4] or settings.max_queued or (state.flows > 0 and not state.plain_live) then return false end
  local spec = call('HGET', keys.specs, spec_name)
  if not spec then return false end
  local seq, aging, band, token_count = (values[3] or 0) + 1, settings.aging, to_number(priority), to_wake(name, 1)
  local member_prefix = priority .. encode_eight(seq) .. encode_two(to_number(spec))
  local score = aging > 0 and now - band * aging or (9 - band) * PRIORITY_STEP + seq
  local tags = as_text.with_tags(nil, id, text)

  if state.ranked then changes.record_change(name, call) end
  call('MSET', keys.seq, as_text.seq(values[3], seq), key, 'W' .. member_prefix .. as_text.new_task() .. text)
  if tags then call(unpack(tags)) end
  call('ZADD', key_of_spec(keys, name, 'line', to_number(spec)), int_text(score), member_prefix .. id)
  call('HINCRBY', keys.counts, 'h' .. spec, '1')
  call('HINCRBY', keys.counts, 'r' .. priority, '1')
  push_tokens(keys, token_count)
  return true
end

-- ── messages in partitions ──

local function has_times_or_key(ARGV, position) return ARGV[position + TIMES] ~= ';;' or ARGV[position + KEY] ~= '' end

-- Return the state strings of the partitions and customers of all messages, by code.
local function read_state_texts(queue, ARGV)
  local codes, state_texts = {}, {}
  for position = FIRST_MESSAGE, #ARGV, SPECIAL_SIZE do
    local code, customer = ARGV[position + CODE], nil
    if code == '' then
      local _, line_3 = match(ARGV[position + TEXT], pattern.LINES_OF_NEW)
      local texts = line_3 and texts_in(line_3) or NONE
      code, customer = texts.partition, texts.customer
    end
    if code and not state_texts[code] then codes[#codes + 1], state_texts[code] = code, true end
    if customer and not state_texts[customer] then codes[#codes + 1], state_texts[customer] = customer, true end
  end
  local values = codes[1] and redis.call('HMGET', queue.keys.flows, unpack(codes))
  for i = 1, #codes do state_texts[codes[i]] = values[i] end
  return state_texts
end

-- Add the message at this position to its partition. Returns the producer's part of its record as it must be stored,
-- or nil if the general path is needed.
local function add_to_partition(queue, ARGV, position, member, score_text, state_texts)
  local text, code = ARGV[position + TEXT], ARGV[position + CODE]
  local line_2, line_3 = match(text, pattern.LINES_OF_NEW)
  -- The strings are parsed only for a customer, which leaves the code empty, for a limit, and for a rate ("s").
  local needs_texts = line_2 and (code == '' or ARGV[position + LIMIT] ~= '' or find(line_3, '\ts', 1, true))
  local texts = needs_texts and texts_in(line_3) or NONE
  if not line_2 or (texts.limit and not queue.state.limited) then return nil end
  if texts.customer then return fast_customers.add_task(queue, member, score_text, text, line_2, texts, state_texts) end
  local partition = code ~= '' and not queue.loans[code] and partition_state.get(queue, code, state_texts[code])
  if not partition then return nil end
  if not partition.ordered then queue.wakes = queue.wakes + 1 end
  local settings = (line_2 ~= '' or needs_texts) and fast_partitions.settings_in(line_2, texts) or NONE
  return fast_partitions.enter(queue, partition, member, score_text, line_2, texts, settings) and text
end

-- Return a queue whose partitions or clocks this enqueue changes.
local function open_with_partitions(name, keys, settings, state, clocks_text)
  local queue = fast_queue.open(name, keys, settings, state)
  partition_state.begin()
  partition_state.open(queue, clocks_text)
  fast_limits.begin()
  queue.loans = NONE
  return queue
end

-- ── the operation ──

-- Store new tasks of one spec, either all unpartitioned or all in partitions.
function fast_path.enqueue(ARGV)
  local queue_count, name, spec_count, spec_name = ARGV[3], ARGV[4], ARGV[5], ARGV[7] -- if there is one queue
  local first_kind, first_id, first_text = ARGV[8] or '', ARGV[9], ARGV[10]
  local is_special = #first_kind ~= 3 -- "1,5,x" instead of "1,5"
  local message_size = is_special and SPECIAL_SIZE or PLAIN_SIZE
  local count = (#ARGV - FIRST_MESSAGE + 1) / message_size
  if queue_count ~= '1' or spec_count ~= '1' or count > MAX_FAST_TASKS then return nil end
  if is_special and has_times_or_key(ARGV, FIRST_MESSAGE) then return nil end -- before anything is read
  if count == 1 and not is_special and store_single_task(name, spec_name, sub(first_kind, 3), first_id, first_text) then
    return NONE
  end

  local keys, call = keys_of(name), redis.call
  local values = is_special and call('MGET', keys.conf, keys.state, keys.seq, keys.clocks, keys.task .. first_id)
    or call('MGET', keys.conf, keys.state, keys.seq)
  local stored_seq, clocks_text, first_record = values[3], values[4], values[5]
  local settings, state = parse_queue(values[1], values[2], false, is_special)
  if not state or first_record or settings.max_queued or (is_special and state.flows == 0) then return nil end
  if settings.aging > 0 and state.flows > 0 and (is_special or settings.share) then return nil end
  local spec = call('HGET', keys.specs, spec_name)
  if not spec then return nil end
  local queue = (is_special or (state.flows > 0 and not state.plain_live))
    and open_with_partitions(name, keys, settings, state, clocks_text)
  local state_texts = is_special and count > 1 and read_state_texts(queue, ARGV) or NONE

  local seq, aging, spec_letters = (stored_seq or 0) + 0, settings.aging, encode_two(to_number(spec))
  local mset = {'MSET', keys.seq, as_text.seq(stored_seq, seq + count), nil, nil, nil, nil, nil, nil}
  local zadd_command = not is_special and {'ZADD', key_of_spec(keys, name, 'line', to_number(spec)), nil, nil}
  local task_keys, seen_ids = (count > 1 or not is_special) and {}, count > 1 and {}
  local with_tags, record_start, ready_counts = as_text.with_tags, as_text.new_task(), {a = nil}
  local i, tags, last_kind, priority, base_score = 0, nil, nil, nil, nil
  for position = FIRST_MESSAGE, #ARGV, message_size do
    local kind, id, text = ARGV[position], ARGV[position + ID], ARGV[position + TEXT]
    if kind ~= last_kind then
      if #kind ~= #first_kind then return nil end
      last_kind, priority = kind, sub(kind, 3, 3)
      ready_counts[priority] = ready_counts[priority] or 0
      base_score = aging > 0 and now - to_number(priority) * aging or priority_score(priority)
    end
    if seen_ids then
      if seen_ids[id] or (is_special and has_times_or_key(ARGV, position)) then return nil end
      seen_ids[id] = true
    end
    i, seq = i + 1, seq + 1
    local key, member_prefix = keys.task .. id, priority .. encode_eight(seq) .. spec_letters
    local score_text = format('%d', aging > 0 and base_score or base_score + seq)
    if is_special then
      text = add_to_partition(queue, ARGV, position, member_prefix .. id, score_text, state_texts)
      if not text then return nil end
    else
      zadd_command[2 * i + 1] = score_text
      zadd_command[2 * i + 2] = member_prefix .. id
    end
    if task_keys then task_keys[i] = key end
    mset[2 * i + 2] = key
    mset[2 * i + 3] = 'W' .. member_prefix .. record_start .. text
    ready_counts[priority] = ready_counts[priority] + 1
    tags = with_tags(tags, id, text)
  end
  if tags and #tags > 2 + 2 * MAX_TAGS then return nil end
  if task_keys and call('EXISTS', unpack(task_keys)) > 0 then return nil end
  if is_special then
    if not fast_customers.lend_new_tasks(queue, state_texts) then return nil end
  elseif queue then -- the unpartitioned tasks join the serving order
    if aging == 0 then queue.clocks:stamp_unpartitioned(sub(first_kind, 3)) end
    queue.wakes, queue.plain_live = count + 1, true
  end
  if queue then partition_state.save(queue, mset) end
  local token_count = to_wake(name, queue and queue.wakes or count)

  if state.ranked then changes.record_change(name, call) end
  call(unpack(mset))
  if tags then call(unpack(tags)) end
  if zadd_command then call(unpack(zadd_command)) end
  if queue then partition_state.write(queue) end
  call('HINCRBY', keys.counts, 'h' .. spec, to_text(count))
  fast_queue.add_to_ready_counts(keys, ready_counts)
  push_tokens(keys, token_count)
  return NONE
end
