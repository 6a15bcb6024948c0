-- The fast path: reading and writing a queue in which nothing is due.
--
-- @export fast_queue

local fast_queue = {}

-- ── keys ──

local keys_by_name, remember_keys, cached_prefix

-- Return a queue's key names, which are cached across calls as long as the prefix stays the same.
local function keys_of(name)
  if cached_prefix ~= key_prefix then
    keys_by_name, remember_keys = new_cache(200)
    cached_prefix = key_prefix
  end
  return keys_by_name(name) or remember_keys(name, {
    conf = queue_key('conf', name), state = queue_key('state', name), served = queue_key('served', name),
    specs = queue_key('specs', name), counts = queue_key('counts', name), leases = queue_key('leases', name),
    done = queue_key('done', name), flows = queue_key('flows', name), wake = not slot_name and queue_key('wake', name),
    seq = shared_prefix .. 'seq', task = shared_prefix .. 't:', line = {}, turns = {},
    clocks = queue_key('clocks', name), inherited = queue_key('inherited', name), paused = shared_prefix .. 'paused',
    queue = nil, had_partitions = nil
  })
end

local function add_partition_keys(keys, name)
  keys.part, keys.behind = object_key('part', name, ''), object_key('behind', name, '') -- prefixes
  keys.details, keys.blocks = queue_key('details', name), queue_key('blocks', name)
  keys.aside, keys.fanouts = queue_key('aside', name), shared_prefix .. 'fanouts'
end

-- Return the key of a queue's `line` or `turns` for one spec.
local function key_of_spec(keys, name, kind, spec)
  local key = keys[kind][spec] or queue_key(kind .. ':' .. int_text(spec), name)
  keys[kind][spec] = key
  return key
end

-- ── settings and state ──

local last_conf, last_settings, last_state_text, last_state

-- Return a queue's settings and state, or nil if the queue does not exist, has an unknown setting or has something
-- due. The last two arguments also accept a queue that is not in `live`, and one that has tasks with limits.
function fast_queue.parse(conf, state_text, accepts_empty, accepts_limits)
  if not state_text then return nil end
  if state_text ~= last_state_text then last_state_text, last_state = state_text, state_of(state_text) end
  local state = last_state
  local is_due = state.due and state.due <= now
  if is_due or (state.limited and not accepts_limits) or not (state.live or accepts_empty) then return nil end
  if conf ~= last_conf then last_conf, last_settings = conf, settings_of(conf or '') end
  if last_settings.needs_general_path then return nil end
  return last_settings, state
end

-- Return the reused table of a queue. Only `name`, `keys` and `clocks` stay valid from one operation to the next.
-- `keys.had_partitions` lets the next operation read the keys of partitions together with the queue's state.
function fast_queue.open(name, keys, settings, state)
  local queue = keys.queue or {name = name, keys = keys}
  keys.queue, keys.had_partitions = queue, state.flows > 0
  if state.flows > 0 and not keys.part then add_partition_keys(keys, name) end
  queue.settings, queue.state = settings, state
  return queue
end

-- Return a queue's state string after a change.
function fast_queue.state_after(state, plain_live, flows, due)
  return as_text.state(state.v, state.j, state.tag, plain_live, flows, state.limited, true, due, state.specs)
end

-- Return the earlier of `next_at` and a queue's next due time. Port of next_due_time in queue.lua, without rates.
function fast_queue.next_due_time(queue, next_at)
  if not queue.state.due then return next_at end
  local keys, name = queue.keys, queue.name
  keys.timers = keys.timers
    or {keys.leases, queue_key('delayed', name), queue_key('retries', name), queue_key('blocks', name)}
  local has_only_leases = redis.call('EXISTS', unpack(keys.timers, 2)) == 0
  for i = 1, has_only_leases and 1 or #keys.timers do
    local due_at = redis.call('ZRANGE', keys.timers[i], '0', '0', 'WITHSCORES')[2]
    if due_at then next_at = min(due_at + 0, next_at or math.huge) end
  end
  return next_at
end

-- ── ready lists and serving orders ──

local function merge_entries(keys, name, kind, spec_count, offset, count)
  local pages, positions, members, scores = {}, {}, {}, {}
  local last_rank = to_text(offset + count - 1)
  for spec = 1, spec_count do
    pages[spec] = redis.call('ZRANGE', key_of_spec(keys, name, kind, spec), '0', last_rank, 'WITHSCORES')
    positions[spec] = 1
  end
  for i = 1, offset + count do
    local first_spec, member, score
    for spec = 1, spec_count do
      local head = pages[spec][positions[spec]]
      if head then
        local head_score = tonumber(pages[spec][positions[spec] + 1])
        if not first_spec or sorts_before(head_score, head, score, member) then
          first_spec, member, score = spec, head, head_score
        end
      end
    end
    if not first_spec then break end
    positions[first_spec] = positions[first_spec] + 2
    if i > offset then members[#members + 1], scores[#scores + 1] = member, score end
  end
  return members, scores
end

-- Merge the ready lists or serving orders of all specs of a queue, skip `offset` members, and return the next `count`
-- with their scores. The scores of a single set are returned only on request.
local function read_entries(keys, name, kind, spec_count, offset, count, with_scores)
  if spec_count ~= 1 then return merge_entries(keys, name, kind, spec_count, offset, count) end
  local key, first_rank, last_rank = key_of_spec(keys, name, kind, 1), to_text(offset), to_text(offset + count - 1)
  if not with_scores then return redis.call('ZRANGE', key, first_rank, last_rank) end
  local values, members, scores = redis.call('ZRANGE', key, first_rank, last_rank, 'WITHSCORES'), {nil}, {nil}
  for i = 1, #values / 2 do members[i], scores[i] = values[2 * i - 1], values[2 * i] + 0 end
  return members, scores
end

-- Prepare a queue for `next_ready`.
function fast_queue.rewind(queue)
  queue.members, queue.position, queue.read_count, queue.has_read_all = NONE, 0, 0, false
end

-- Return the next ready member of a queue's unpartitioned tasks, or nil.
function fast_queue.next_ready(queue, page_size)
  queue.position = queue.position + 1
  if queue.position > #queue.members then
    if queue.has_read_all then return end
    queue.members = read_entries(queue.keys, queue.name, 'line', #queue.state.specs, queue.read_count, page_size)
    queue.position, queue.read_count, queue.has_read_all = 1, queue.read_count + page_size, #queue.members < page_size
  end
  return queue.members[queue.position]
end

-- ── writes ──

function fast_queue.push_tokens(keys, count)
  if count == 1 then
    redis.call('RPUSH', keys.wake, '1')
  elseif count > 1 then
    local command = {'RPUSH', keys.wake}
    for i = 1, count do command[2 + i] = '1' end
    redis.call(unpack(command))
  end
end

-- Change the numbers of ready tasks. `changes_by_priority` has the difference for each priority.
function fast_queue.add_to_ready_counts(keys, changes_by_priority)
  for priority, difference in next, changes_by_priority do
    redis.call('HINCRBY', keys.counts, 'r' .. priority, to_text(difference))
  end
end

fast_queue.keys_of, fast_queue.key_of_spec, fast_queue.read_entries = keys_of, key_of_spec, read_entries
