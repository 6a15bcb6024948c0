-- A queue's settings and state. Port of QueueRecord in transport/memory/records.py.
--
-- conf:<q>    its settings (format.lua); missing while they are the defaults
-- state:<q>   its state. Every queue that was ever used has this key, which defines whether a queue exists
--               v, j        virtual time and join counter (policy/partition_fairness.py)
--               tag         the tag of the unpartitioned tasks; plain_live says whether they have a head
--               flows       the number of partitions
--               limited     it has had a task with a limit
--               live        it is in `live`
--               ranked      a ranking relies on it, so writers record changes in `changed`, and may clear this flag
--               due         a lower bound for the time of its next timer
--               specs       for each spec, whether it has a limit: "0101"
-- served:<q>  its service count (policy/claim.py) and the bucket of its rate. This is a separate key because every
--             claim writes it and only claims read it, so with ?lua=off claims do not abort other transactions
-- specs:<q>   HASH spec → its number. A spec is what a claim must be able to run: "handler\0version\0limited"
-- live        SET of the queues that have ready tasks, owed unparkings or timers, and possibly others. Only claims
--             from many queues read it, and they remove the queues that they find empty
-- changed     ZSET of queues by the tick of their last change, and of "*<digest>" by the first tick that this
--             ranking has not read (many_queues.lua). Only queues that are ranked or become live are recorded,
--             and only while the key exists, so other queues pay nothing

local PB = 2 ^ 49 -- the score increment of one priority: score = (9 - priority) * PB + seq or tag
local U = 2 ^ 24 -- the tag increment of one turn (policy/partition_fairness.py)
local function join(j, v, tag) -- a partition joins the serving order; returns the new j and tag
  j = max(j + 1, v)
  return j, max(tag, j)
end
local function take_turn(v, tag, weight) -- a partition takes its turn; returns the new v and tag
  v = max(v, tag)
  return v, v + floor(U / weight + 0.5)
end
local seq, seq0 -- the last seq assigned to a task, and the value of the key `seq` before this call
local Q, QN
local load_queues, take_service, settings_of, state_of
do

local last_queue
resets[#resets + 1] = function() Q, QN, last_queue, seq, seq0 = {}, {}, nil, nil, nil end

local function next_queue_number()
  if not last_queue then
    local newest = redis.call('ZRANGE', P .. 'queues', -1, -1, 'WITHSCORES')
    last_queue = tonumber(newest[2] or '0')
  end
  last_queue = last_queue + 1
  return last_queue
end

-- Settings and states rarely change, so their parsed forms are cached across calls.
local known_settings, remember_settings = new_cache(200)
local known_state, remember_state = new_cache(200)

-- `rate` is added to the bucket each microsecond, a start takes `token_cost`, and the bucket holds `burst` starts.
local function parse_settings(text)
  local paused, weight, aging, max_running, max_queued, hold, lease, rate, token_cost, burst =
    match(text, pattern.SETTINGS)
  return {
    conf = text, paused = paused == '1', weight = tonumber(weight) or 1, aging = tonumber(aging) or 0,
    max_running = tonumber(max_running), max_queued = tonumber(max_queued), hold = hold == '1', lease = tonumber(lease),
    rate = tonumber(rate), token_cost = tonumber(token_cost), burst = tonumber(burst),
    is_window = burst ~= nil and sub(burst, 1, 1) == '0'
  }
end

-- Return the metatable for a queue with these settings. The queue inherits them, so they are not copied on each call.
local function metatable_of(text)
  local known = known_settings(text)
  return known or remember_settings(text, {__index = text == '' and {weight = 1, aging = 0} or parse_settings(text)})
end

function settings_of(text) return metatable_of(text).__index end

local function parse_state(text)
  local v, j, tag, plain_live, flows, limited, live, due, specs = match(text, pattern.STATE)
  return remember_state(text, {
    v = tonumber(v), j = tonumber(j), tag = tonumber(tag), plain_live = plain_live == '1', flows = tonumber(flows),
    limited = limited == '1', live = live == '1', due = tonumber(due), specs = specs,
    ranked = match(text, pattern.RANKED) ~= nil
  })
end

function state_of(text) return known_state(text) or parse_state(text) end

local NO_STATE = {v = 0, j = 0, tag = 0, plain_live = false, flows = 0, specs = ''}

-- Build a queue's table. For a queue that is used for the first time, `number` is its position in the queue index.
local function new_queue(name, conf, state)
  local s = state and state_of(state) or NO_STATE
  local q = {
    name = name, v = s.v, j = s.j, flows = s.flows, limited = s.limited, live = s.live, due = s.due, specs = s.specs,
    plain = {code = '', plain = true, weight = 1, tag = s.tag, live = s.plain_live, exists = true},
    touched = NONE, stopped = NONE, counts = {}, sets = {}, started = 0, ranked = s.ranked
  }
  setmetatable(q, metatable_of(conf or ''))
  if not state then q.number, q.dirty = home or next_queue_number(), true end
  return q
end

-- Parse a queue's service count and bucket.
function take_service(q, text)
  q.served = 0
  if text then
    local served, level, since = match(text, pattern.SERVICE)
    q.served, q.level, q.level_at = tonumber(served), tonumber(level), tonumber(since)
  end
end

-- Load queues. with_service also reads their service counts, and with_seq also reads the last seq.
function load_queues(names, with_service, with_seq)
  local keys, missing, each = {}, {}, with_service and 3 or 2
  for i = 1, #names do
    local name = names[i]
    if not Q[name] then
      local n = #keys
      keys[n + 1], keys[n + 2], missing[#missing + 1] = K('conf', name), K('state', name), name
      if with_service then keys[n + 3] = K('served', name) end
      Q[name] = true
    end
  end
  for from = 1, #missing, 1200 do
    local n = min(1200, #missing - from + 1)
    local got
    if with_seq and from == 1 and #missing <= 1200 then
      keys[each * n + 1] = H .. 'seq'
      got = redis.call('MGET', unpack(keys))
      seq0 = got[each * n + 1] or '0'
      seq = tonumber(seq0)
    else
      got = redis.call('MGET', unpack(keys, each * (from - 1) + 1, each * (from - 1 + n)))
    end
    for i = 1, n do
      local name, at = missing[from + i - 1], each * (i - 1)
      local q = new_queue(name, got[at + 1], got[at + 2])
      if with_service then take_service(q, got[at + 3]) end
      Q[name], QN[#QN + 1] = q, q
    end
  end
end

end

local function queue(name)
  if not Q[name] then load_queues({name}) end
  return Q[name]
end

-- Return one of a queue's sets.
local function queue_set(q, what)
  local z = q.sets[what]
  if not z then
    z = zset(K(what, q.name))
    q.sets[what] = z
  end
  return z
end

local function count(q, field, by) q.counts[field] = (q.counts[field] or 0) + by end

-- Record that the queue has something for a claim to examine.
local function mark_live(q)
  if not q.live then
    q.live, q.dirty, q.ranked = true, true, not home
    if not home then write('SADD', P .. 'live', q.name) end
  end
end

-- Record a timer of the queue. The stored bound may be early, but never late.
local function falls_due(q, at)
  if not q.due or at < q.due then q.due, q.dirty = at, true end
  mark_live(q)
end

local changes = {} -- `tick` is the tick of this call's changes, if it has read earlier ones for a ranking
resets[#resets + 1] = function() changes.tick = false end

function changes.last_tick() return redis.call('ZRANGE', P .. 'changed', '-1', '-1', 'WITHSCORES')[2] end

-- Record for rankings that a queue has changed. `by` sends the command, either now or at the end.
function changes.record_change(name, by)
  local tick = changes.tick or changes.last_tick()
  if tick then by('ZADD', P .. 'changed', tick, name) end
end

-- Return the changes that a ranking has not read, including its own marker, or nil if unknown or too many.
function changes.read(digest, maximum)
  local since = redis.call('ZSCORE', P .. 'changed', '*' .. digest)
  local names = since and redis.call('ZRANGEBYSCORE', P .. 'changed', since, '+inf', 'LIMIT', '0', I(maximum))
  return names and #names < maximum and names or nil
end

-- Return the command that records that a ranking has read all changes, and that these queues have changed since. `kept`
-- is the TTL in seconds if the set is new.
function changes.mark_read(digest, names, kept)
  local key, last = P .. 'changed', changes.last_tick()
  changes.tick = I((last or 0) + 1)
  local words = {'ZADD', key, changes.tick, '*' .. digest}
  if not last then
    write(unpack(words))
    write('EXPIRE', key, kept)
  end
  for i = 1, #names do words[2 * i + 3], words[2 * i + 4] = changes.tick, names[i] end
  return words
end

local DUE = {'delayed', 'retries', 'blocks', 'leases', 'expiring'}
local function look_again(q)
  local at
  for i = 1, 5 do
    local _, s = zfirst(queue_set(q, DUE[i]))
    if s and (not at or s < at) then at = s end
  end
  if at ~= q.due then q.due, q.dirty = at, true end
end

-- ── specs and their ready lists ──

local function spec_number(q, name)
  local number = redis.call('HGET', K('specs', q.name), name)
  if number then return tonumber(number) end
  q.new_specs = q.new_specs or {}
  if not q.new_specs[name] then
    q.specs, q.dirty = q.specs .. sub(name, -1), true
    q.new_specs[name] = #q.specs
    write('HSET', K('specs', q.name), name, I(#q.specs))
  end
  return q.new_specs[name]
end

-- Return the spec of a task with these string fields.
local function spec_of(q, texts)
  return spec_number(q, texts.handler .. '\0' .. (texts.version or '') .. '\0' .. (texts.limit and '1' or '0'))
end

-- Return how many handlers follow in ARGV. A count n >= 0 lists the handlers to run. A negative count lists -1 - n
-- handlers to exclude, so "-1" excludes none.
local function how_many(handlers) return handlers < 0 and -1 - handlers or handlers end

-- Return the specs of a queue that a claim can run, or nil for all. Its handlers begin at ARGV[from], and `limits` says
-- whether it accepts tasks with a limit.
local function specs_to_run(q, handlers, ARGV, from, limits)
  if handlers == -1 and limits then return nil end
  local named, runs = {}, {}
  for i = from, from + how_many(handlers) - 1 do named[ARGV[i]] = true end
  local specs = redis.call('HGETALL', K('specs', q.name))
  for i = 1, #specs, 2 do
    local handler, limited = match(specs[i], '^(.*)%z(%d)$')
    local can_run = (named[handler] or false) == (handlers >= 0)
    if can_run and (limits or limited == '0') then runs[tonumber(specs[i + 1])] = true end
  end
  return runs
end

-- Return the spec names by number.
local function spec_names(q)
  local names, known = {}, redis.call('HGETALL', K('specs', q.name))
  for i = 1, #known, 2 do names[tonumber(known[i + 1])] = known[i] end
  for name, number in pairs(q.new_specs or {}) do names[number] = name end
  return names
end

local function has_limit(q, spec) return byte(q.specs, spec) == 49 end -- '1'

-- Return a queue's `line` or `turns` sets, for all specs or only for those that a claim runs.
local function sets_of_specs(q, what, runs)
  local sets = {}
  for spec = 1, #q.specs do
    if not runs or runs[spec] then sets[#sets + 1] = queue_set(q, what .. ':' .. spec) end
  end
  return sets
end

local function ready_list_of_spec(q, spec) return queue_set(q, 'line:' .. spec) end

-- ── max_running and rate ──

local function running(q)
  if not q.leased then q.leased = redis.call('ZCARD', K('leases', q.name)) end
  return q.leased + q.started
end

function limits.window.of_queue(q)
  local last = q.level and q.level_at or 0
  local period = limits.window.span(q.burst, q.token_cost * q.burst / q.rate)
  return {size = q.burst, period = period, starts = q.level or 0, last = last}
end

local function level_now(q)
  local full = q.token_cost * q.burst
  if not q.level then return full end
  return min(full, q.level + max(0, now - q.level_at) * q.rate)
end

-- Return how many of the queue's tasks may start now, or nil if there is no limit.
local function room(q)
  local maximum
  if q.max_running then maximum = max(0, q.max_running - running(q)) end
  if q.rate then
    local tokens = q.is_window and limits.window.tokens(limits.window.of_queue(q), now)
      or floor(level_now(q) / q.token_cost)
    if not maximum or tokens < maximum then maximum = tokens end
  end
  return maximum
end

local function count_starts(q, n)
  if q.is_window and n > 0 then
    local w = limits.window.add(limits.window.of_queue(q), n, now)
    q.level, q.level_at, q.service_changed = w.starts, w.last, true
  elseif q.rate and n > 0 then
    q.level, q.level_at, q.service_changed = level_now(q) - n * q.token_cost, now, true
  end
end

local function next_start_at(q)
  if not q.rate then return nil end
  if q.is_window then
    local w = limits.window.of_queue(q)
    return limits.window.tokens(w, now) == 0 and limits.window.room_at(w, 1) or nil
  end
  local missing = q.token_cost - level_now(q)
  if missing > 0 then return now - floor(-missing / q.rate) end
end

-- ── checking for work ──

-- Return when the next task becomes due or the rate next allows a start, or nil.
local function next_moment(q)
  local next_at = next_start_at(q)
  if q.limited then -- a token for a parked task also counts
    local _, at = zfirst(zset(K('opening', q.name)))
    if at and (not next_at or at < next_at) then next_at = at end
  end
  for i = 1, q.due and 4 or 0 do -- an expiring task is not work
    local _, at = zfirst(queue_set(q, DUE[i]))
    if at and (not next_at or at < next_at) then next_at = at end
  end
  return next_at
end

-- Return whether a claim could find a ready task, or a parked task to unpark.
local function has_claimable(q, runs)
  local sets = sets_of_specs(q, 'line', runs)
  if q.flows > 0 then
    local turns = sets_of_specs(q, 'turns', runs)
    for i = 1, #turns do sets[#sets + 1] = turns[i] end
  end
  if q.limited then sets[#sets + 1], sets[#sets + 2] = zset(K('owing', q.name)), zset(K('returning', q.name)) end
  for i = 1, #sets do
    if zfirst(sets[i]) then return true end
  end
  return false
end
