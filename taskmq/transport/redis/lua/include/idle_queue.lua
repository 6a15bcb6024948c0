-- The fast path's reads and writes of a queue. It applies to idle queues, which have nothing due and have never had a
-- task with a limit.

local idle = {}
do

-- Memoize a function of a few recurring arguments, such as counts and epochs. Converting between a number and a string
-- costs five times as much as a table lookup.
local function memoized(work_out)
  local known, n = {}, 0
  return function(argument)
    local reply = known[argument]
    if not reply then
      reply, n = work_out(argument), n + 1
      if n > 2000 then known, n = {}, 1 end
      known[argument] = reply
    end
    return reply
  end
end

local digits = memoized(I)
idle.digits = digits
idle.five_digits = memoized(function(n) return format('%05d', n) end)
idle.value_of = memoized(function(text) return text + 0 end)
idle.one_more = memoized(function(text) return I(text + 1) end)

-- Return a queue's key names, which are cached across calls as long as the prefix stays the same.
local keys_by_name, remember_keys, prefix
local function keys_of(name)
  if prefix ~= P then
    keys_by_name, remember_keys = new_cache(200)
    prefix = P
  end
  return keys_by_name(name) or remember_keys(name, {
    conf = K('conf', name), state = K('state', name), served = K('served', name), specs = K('specs', name),
    counts = K('counts', name), leases = K('leases', name), done = K('done', name), flows = K('flows', name),
    wake = not home and K('wake', name), seq = H .. 'seq', task = H .. 't:', part = K2('part', name, ''),
    line = {}, turns = {}
  })
end

-- Return the key of a queue's `line` or `turns` for one spec.
local function key_of_spec(keys, name, what, spec)
  local key = keys[what][spec] or K(what .. ':' .. I(spec), name)
  keys[what][spec] = key
  return key
end

-- Return a queue's settings and state if it is idle, and nil otherwise. or_empty also accepts a queue not in `live`.
local function is_idle(conf, state, or_empty)
  if not state then return nil end
  local s = state_of(state)
  if s.limited or not (s.live or or_empty) or (s.due and s.due <= now) then return nil end
  return settings_of(conf or ''), s
end

-- Merge the ready lists or serving orders of all specs of a queue, skip `from` members, and return the next n with
-- their scores. No scores are returned for a single ready list.
local function read_entries(keys, name, what, specs, from, n)
  if specs == 1 and what == 'line' then
    return redis.call('ZRANGE', key_of_spec(keys, name, what, 1), digits(from), digits(from + n - 1))
  end
  if specs == 1 then
    local got = redis.call('ZRANGE', key_of_spec(keys, name, what, 1), digits(from), digits(from + n - 1), 'WITHSCORES')
    local members, scores = {nil}, {nil}
    for i = 1, #got / 2 do members[i], scores[i] = got[2 * i - 1], got[2 * i] + 0 end
    return members, scores
  end
  local sets, at, members, scores = {}, {}, {}, {}
  for spec = 1, specs do
    sets[spec] = redis.call('ZRANGE', key_of_spec(keys, name, what, spec), '0', digits(from + n - 1), 'WITHSCORES')
    at[spec] = 1
  end
  for i = 1, from + n do
    local first, member, score
    for spec = 1, specs do
      local m = sets[spec][at[spec]]
      if m then
        local s = tonumber(sets[spec][at[spec] + 1])
        if not first or sorts_before(s, m, score, member) then first, member, score = spec, m, s end
      end
    end
    if not first then break end
    at[first] = at[first] + 2
    if i > from then members[#members + 1], scores[#scores + 1] = member, score end
  end
  return members, scores
end

-- Return the next member of a candidate's ready list, or nil.
local function next_ready(c, page)
  c.at = c.at + 1
  if c.at > #c.members then
    if c.read_all then return nil end
    c.members = read_entries(c.keys, c.name, 'line', #c.state.specs, c.read, page)
    c.read, c.at, c.read_all = c.read + page, 1, #c.members < page
  end
  return c.members[c.at]
end

local function wake_up(keys, n)
  if n == 1 then
    redis.call('RPUSH', keys.wake, '1')
  elseif n > 1 then
    local tokens = {'RPUSH', keys.wake}
    for i = 1, n do tokens[2 + i] = '1' end
    redis.call(unpack(tokens))
  end
end

-- `counts` has the change in the number of ready tasks for each priority.
local function add_to_counts(keys, counts)
  for priority, by in pairs(counts) do redis.call('HINCRBY', keys.counts, 'r' .. priority, digits(by)) end
end

idle.keys_of, idle.key_of_spec, idle.is_idle, idle.read_entries = keys_of, key_of_spec, is_idle, read_entries
idle.next_ready, idle.wake_up, idle.add_to_counts = next_ready, wake_up, add_to_counts

end
