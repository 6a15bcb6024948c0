-- The fast path: limit keys that have only slots, while no task waits for them. Such a key stores just its number of
-- running tasks (limits.lua). A call that would park a task, or meets any other key, takes the general path.
--
-- The fields of a key:
--   stored     its stored number of running tasks
--   running    that number after the starts and ends of this operation
--   requested  the slots that a claim has asked for, including those of heads that it has not picked
--
-- @export fast_limits

local fast_limits = {}

local keys_by_name -- the keys that this operation has read

function fast_limits.begin() keys_by_name = NONE end

function fast_limits.has_read_keys() return keys_by_name ~= NONE end

-- Return the key of a task with these strings, or nil if the key needs the general path.
local function load_key(texts)
  local name = texts.limit
  if texts.terms then return nil end
  if keys_by_name[name] then return keys_by_name[name] end
  local prefix = shared_prefix
  local limit_text, rated_text, budget_text, waiters, rules = unpack(redis.call('MGET', prefix .. 'limit:' .. name,
    prefix .. 'rated:' .. name, prefix .. 'budget:' .. name, prefix .. 'waiters:' .. name, prefix .. 'defined'))
  local running = match(limit_text or '0\n', pattern.KEY_WITHOUT_LISTS)
  if not running or rated_text or budget_text or waiters or (rules and find(rules, '\n', 1, true)) then return nil end
  running = to_number(running)
  local key = {stored = running, running = running, requested = 0}
  if keys_by_name == NONE then keys_by_name = {[name] = key} else keys_by_name[name] = key end
  return key
end

-- Return whether the key of a task with this line 2 and these strings has a free slot.
function fast_limits.has_room(line_2, texts)
  local key = load_key(texts)
  return key and key.running < to_number(match(line_2, pattern.SLOTS))
end

-- Ask for a slot for a task that a claim may pick. Returns whether one is left after all earlier requests.
function fast_limits.request_slot(line_2, texts)
  local key = load_key(texts)
  if key then key.requested = key.requested + 1 end
  return key and key.stored + key.requested <= to_number(match(line_2, pattern.SLOTS))
end

-- Count the start of a task whose request has succeeded.
function fast_limits.count_start(texts)
  local key = keys_by_name[texts.limit]
  key.running = key.running + 1
end

-- Count the end of a task. Returns whether its key is on the fast path and had a running task.
function fast_limits.count_end(texts)
  local key = load_key(texts)
  if key then key.running = key.running - 1 end
  return key and key.running >= 0
end

-- Return whether a claim from a queue with limits needs the general path, because the queue has unpartitioned tasks or
-- its indexes have a parked list.
function fast_limits.needs_general_claim(name, keys, state)
  if state.flows == 0 or state.plain_live then return true end
  keys.list_indexes = keys.list_indexes
    or {queue_key('owing', name), queue_key('returning', name), queue_key('resuming', name), queue_key('opening', name)}
  return redis.call('EXISTS', unpack(keys.list_indexes)) > 0
end

-- Store the changed keys. Port of limits.save.
function fast_limits.write()
  if keys_by_name == NONE then return end
  local call, mset, zadd_command, del, zrem_command = redis.call, nil, nil, nil, nil
  for name, key in next, keys_by_name do
    if key.running ~= key.stored and key.running > 0 then
      mset = mset or {'MSET', nil, nil}
      mset[#mset + 1] = shared_prefix .. 'limit:' .. name
      mset[#mset + 1] = to_text(key.running) .. '\n'
      if key.stored == 0 then
        zadd_command = zadd_command or {'ZADD', shared_prefix .. 'limits', nil, nil}
        zadd_command[#zadd_command + 1] = '0'
        zadd_command[#zadd_command + 1] = name
      end
    elseif key.running ~= key.stored then
      del, zrem_command = del or {'DEL', nil}, zrem_command or {'ZREM', shared_prefix .. 'limits', nil}
      del[#del + 1], zrem_command[#zrem_command + 1] = shared_prefix .. 'limit:' .. name, name
    end
  end
  if mset then call(unpack(mset)) end
  if zadd_command then call(unpack(zadd_command)) end
  if del then
    call(unpack(del))
    call(unpack(zrem_command))
  end
end
