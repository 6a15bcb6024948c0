-- A queue's settings and state.
--
-- conf:<q>    its settings (format.lua); missing while they are the defaults
-- state:<q>   its state. Every queue that was ever used has this key, which defines whether a queue exists
--               v, j, tag   the single virtual time, join counter and tag that versions up to 1.1 use instead of
--                           clocks:<q>. They are preserved, and no clock is below v
--               plain_live  whether the unpartitioned tasks have a head
--               flows       the number of partitions
--               limited     it may have a task with a limit
--               live        it is in `live`
--               ranked      a ranking relies on it, so writers record changes in `changed`, and may clear this flag
--               due         a lower bound for the time of its next timer
--               specs       for each spec, whether it has a limit: "0101"
-- served:<q>  its service count (_rules/claim.py) and the bucket of its rate. This is a separate key because every
--             claim writes it and only claims read it, so with ?lua=off claims do not abort other transactions
-- specs:<q>   HASH spec → its number. A spec is what a claim must be able to run: "handler\0version\0limited"
-- live        SET of the queues that have ready tasks, owed unparkings or timers, and possibly others. Only claims
--             from many queues read it, and they remove the queues that they find empty
-- changed     ZSET of queues by the tick of their last change, and of "*<digest>" by the first tick that this
--             ranking has not read (many_queues.lua). Only queues that are ranked or become live are recorded,
--             and only while the key exists, so other queues pay nothing
--
-- @export changes count count_starts falls_due handler_count has_claimable has_limit load_queue load_queues mark_live
-- @export next_due_time next_start_at queue_set ready_list_of_spec refresh_due_time room running sets_of_specs
-- @export has_had_limits settings_of spec_names spec_number spec_of specs_to_run state_of take_service
-- @export DUE_INDEXES TIMER_INDEXES has_limit_lists has_members kinds_of_specs return_queue_token

local last_queue
resets[#resets + 1] = function() queues, queue_list, last_queue, seq, stored_seq = {}, {nil}, nil, nil, nil end

local function next_queue_number()
  if not last_queue then
    local newest = redis.call('ZRANGE', key_prefix .. 'queues', -1, -1, 'WITHSCORES')
    last_queue = tonumber(newest[2] or '0')
  end
  last_queue = last_queue + 1
  return last_queue
end

-- Settings and states rarely change, so their parsed forms are cached across calls.
local cached_settings, remember_settings = new_cache(200)
local cached_state, remember_state = new_cache(200)

-- `rate` is added to the bucket each microsecond, a start takes `token_cost`, and the bucket holds `burst` starts.
local function parse_settings(text)
  local paused, weight, aging, max_running, max_queued, hold, lease, rate, token_cost, burst =
    match(text, pattern.SETTINGS)
  local plan_max_running, plan_rate = match(text, pattern.PLAN)
  return {
    conf = text, paused = paused == '1', weight = tonumber(weight) or 1, aging = tonumber(aging) or 0,
    max_running = tonumber(max_running), max_queued = tonumber(max_queued), lease = tonumber(lease),
    hold = hold == '1' or sub(text, -1) == '\n', -- a queue that was only paused has no settings
    rate = tonumber(rate), token_cost = tonumber(token_cost), burst = tonumber(burst),
    is_window = burst ~= nil and sub(burst, 1, 1) == '0', share = match(text, pattern.SHARE),
    needs_general_path = match(text, pattern.GENERAL) ~= nil,
    plan = plan_rate and {
      max_running = tonumber(plan_max_running), rate = plan_rate ~= '' and plan_rate or nil,
      budget = match(text, pattern.PLAN_BUDGET) or match(text, pattern.PLAN_FIXED_BUDGET)
    }
  }
end

-- Return the metatable for a queue with these settings. The queue inherits them, so they are not copied on each call.
local function metatable_of(text)
  local metatable = cached_settings(text)
  return metatable
    or remember_settings(text, {__index = text == '' and {weight = 1, aging = 0, hold = true} or parse_settings(text)})
end

local function settings_of(text) return metatable_of(text).__index end

local function parse_state(text)
  local virtual_time, join_counter, tag, plain_live, flows, limited, live, due, specs = match(text, pattern.STATE)
  return remember_state(text, {
    v = tonumber(virtual_time), j = tonumber(join_counter), tag = tonumber(tag), plain_live = plain_live == '1',
    flows = tonumber(flows), limited = limited == '1', live = live == '1', due = tonumber(due), specs = specs,
    ranked = match(text, pattern.RANKED) ~= nil
  })
end

local function state_of(text) return cached_state(text) or parse_state(text) end

local NO_STATE = {v = 0, j = 0, tag = 0, plain_live = false, flows = 0, specs = ''}

-- Build a queue's table. For a queue that is used for the first time, `number` is its position in the queue index.
local function new_queue(name, conf, state)
  local parsed_state = state and state_of(state) or NO_STATE
  local queue = {
    name = name, v = parsed_state.v, j = parsed_state.j, flows = parsed_state.flows, limited = parsed_state.limited,
    live = parsed_state.live, due = parsed_state.due, specs = parsed_state.specs,
    plain = {code = '', plain = true, weight = 1, tag = parsed_state.tag, live = parsed_state.plain_live,
    exists = true},
    touched = NONE, stopped = NONE, counts = {}, started = 0, ranked = parsed_state.ranked,
    dirty = nil, clocks = nil, partition_of = nil -- these reserve room for the fields that are set later
  }
  setmetatable(queue, metatable_of(conf or ''))
  if not state then queue.number, queue.dirty = slot_name or next_queue_number(), true end
  return queue
end

-- Parse a queue's service count and bucket.
local function take_service(queue, text)
  queue.served = 0
  if text then
    local served, level, since = match(text, pattern.SERVICE)
    queue.served, queue.level, queue.level_at = tonumber(served), tonumber(level), tonumber(since)
  end
end

-- Load queues. with_service also reads what only claims need, and with_seq also reads the last seq.
local function load_queues(names, with_service, with_seq)
  local keys, missing, keys_per_queue = {nil, nil, nil}, {nil}, with_service and 4 or 2
  for i = 1, #names do
    local name = names[i]
    if not queues[name] then
      local n = #keys
      keys[n + 1], keys[n + 2], missing[#missing + 1] = queue_key('conf', name), queue_key('state', name), name
      if with_service then keys[n + 3], keys[n + 4] = queue_key('served', name), queue_key('inherited', name) end
      queues[name] = true
    end
  end
  for from = 1, #missing, 1200 do
    local n = min(1200, #missing - from + 1)
    local values
    if with_seq and from == 1 and #missing <= 1200 then
      keys[keys_per_queue * n + 1] = shared_prefix .. 'seq'
      values = redis.call('MGET', unpack(keys))
      stored_seq = values[keys_per_queue * n + 1] or '0'
      seq = tonumber(stored_seq)
    else
      values = redis.call('MGET', unpack(keys, keys_per_queue * (from - 1) + 1, keys_per_queue * (from - 1 + n)))
    end
    for i = 1, n do
      local name, offset = missing[from + i - 1], keys_per_queue * (i - 1)
      local queue = new_queue(name, values[offset + 1], values[offset + 2])
      if with_service then
        take_service(queue, values[offset + 3])
        queue.has_inherited = values[offset + 3] and values[offset + 4] == 'done' -- inheritance.lua
      end
      queues[name], queue_list[#queue_list + 1] = queue, queue
    end
  end
end

local function load_queue(name)
  if not queues[name] then load_queues({name}) end
  return queues[name]
end

-- Return one of a queue's sets.
local function queue_set(queue, kind) return zset(queue_key(kind, queue.name)) end

-- Return whether any of these sets of a queue has a member. One EXISTS costs much less than opening each set.
local function has_members(queue, kinds)
  local unopened_keys = {nil, nil, nil, nil}
  for i = 1, #kinds do
    local key = queue_key(kinds[i], queue.name)
    if not sorted_sets[key] then
      unopened_keys[#unopened_keys + 1] = key
    elseif zfirst(sorted_sets[key]) then
      return true
    end
  end
  for from = 1, #unopened_keys, 4000 do
    if redis.call('EXISTS', unpack(unopened_keys, from, min(from + 3999, #unopened_keys))) > 0 then return true end
  end
  return false
end

local function count(queue, field, by) queue.counts[field] = (queue.counts[field] or 0) + by end

-- Record that the queue has something for a claim to examine.
local function mark_live(queue)
  if not queue.live then
    queue.live, queue.dirty, queue.ranked = true, true, not slot_name
    if not slot_name then write('SADD', key_prefix .. 'live', queue.name) end
  end
end

-- Record a timer of the queue. The stored bound may be early, but never late.
local function falls_due(queue, due_at)
  if not queue.due or due_at < queue.due then queue.due, queue.dirty = due_at, true end
  mark_live(queue)
end

local changes = {} -- `tick` is the tick of this call's changes, if it has read earlier ones for a ranking
resets[#resets + 1] = function() changes.tick = false end

function changes.last_tick() return redis.call('ZRANGE', key_prefix .. 'changed', '-1', '-1', 'WITHSCORES')[2] end

-- Record for rankings that a queue has changed. `send_command` sends the command, either now or at the end.
function changes.record_change(name, send_command)
  local tick = changes.tick or changes.last_tick()
  if tick then send_command('ZADD', key_prefix .. 'changed', tick, name) end
end

-- Return the changes that a ranking has not read, including its own marker, or nil if unknown or too many.
function changes.read(digest, maximum)
  local since = redis.call('ZSCORE', key_prefix .. 'changed', '*' .. digest)
  local names =
    since and redis.call('ZRANGEBYSCORE', key_prefix .. 'changed', since, '+inf', 'LIMIT', '0', int_text(maximum))
  return names and #names < maximum and names or nil
end

-- Return the command that records that a ranking has read all changes, and that these queues have changed since. `ttl`
-- is the TTL in seconds if the set is new.
function changes.mark_read(digest, names, ttl)
  local key, last = key_prefix .. 'changed', changes.last_tick()
  changes.tick = int_text((last or 0) + 1)
  local command = {'ZADD', key, changes.tick, '*' .. digest}
  if not last then
    write(unpack(command))
    write('EXPIRE', key, ttl)
  end
  for i = 1, #names do command[2 * i + 3], command[2 * i + 4] = changes.tick, names[i] end
  return command
end

-- ── specs and their ready lists ──

local function spec_number(queue, name)
  local number = redis.call('HGET', queue_key('specs', queue.name), name)
  if number then return tonumber(number) end
  queue.new_specs = queue.new_specs or {}
  if not queue.new_specs[name] then
    queue.specs, queue.dirty = queue.specs .. sub(name, -1), true
    queue.new_specs[name] = #queue.specs
    write('HSET', queue_key('specs', queue.name), name, int_text(#queue.specs))
  end
  return queue.new_specs[name]
end

-- Return the spec of a task with these string fields.
local function spec_of(queue, texts)
  return spec_number(queue, texts.handler .. '\0' .. (texts.version or '') .. '\0' .. (texts.limit and '1' or '0'))
end

-- Return how many handlers follow in ARGV. A count n >= 0 lists the handlers to run. A negative count lists -1 - n
-- handlers to exclude, so "-1" excludes none.
local function handler_count(handlers) return handlers < 0 and -1 - handlers or handlers end

-- Return the specs of a queue that a claim can run, or nil for all. Its handlers begin at ARGV[from], and `limits` says
-- whether it accepts tasks with a limit.
local function specs_to_run(queue, handlers, ARGV, from, limits)
  if handlers == -1 and limits then return nil end
  local listed_handlers, runs = {}, {}
  for i = from, from + handler_count(handlers) - 1 do listed_handlers[ARGV[i]] = true end
  local specs = redis.call('HGETALL', queue_key('specs', queue.name))
  for i = 1, #specs, 2 do
    local handler, limited = match(specs[i], '^(.*)%z(%d)$')
    local can_run = (listed_handlers[handler] or false) == (handlers >= 0)
    if can_run and (limits or limited == '0') then runs[tonumber(specs[i + 1])] = true end
  end
  return runs
end

-- Return the spec names by number.
local function spec_names(queue)
  local names, stored_specs = {}, redis.call('HGETALL', queue_key('specs', queue.name))
  for i = 1, #stored_specs, 2 do names[tonumber(stored_specs[i + 1])] = stored_specs[i] end
  for name, number in pairs(queue.new_specs or {}) do names[number] = name end
  return names
end

local function has_limit(queue, spec) return byte(queue.specs, spec) == 49 end -- '1'
local function has_had_limits(queue) return match(queue.specs, '1') ~= nil end

-- Return the kinds of a queue's `line` or `turns` sets, for all specs or only for those that a claim runs.
local function kinds_of_specs(queue, kind, runs)
  local kinds = {nil}
  for spec = 1, #queue.specs do
    if not runs or runs[spec] then kinds[#kinds + 1] = kind .. ':' .. int_text(spec) end
  end
  return kinds
end

local function sets_of_specs(queue, kind, runs)
  local sets = kinds_of_specs(queue, kind, runs)
  for i = 1, #sets do sets[i] = queue_set(queue, sets[i]) end
  return sets
end

local function ready_list_of_spec(queue, spec) return queue_set(queue, 'line:' .. int_text(spec)) end

-- ── max_running and rate ──

local function running(queue)
  if not queue.leased then queue.leased = redis.call('ZCARD', queue_key('leases', queue.name)) end
  return queue.leased + queue.started
end

function limits.window.of_queue(queue)
  local last = queue.level and queue.level_at or 0
  local period = limits.window.span(queue.burst, queue.token_cost * queue.burst / queue.rate)
  return {size = queue.burst, period = period, starts = queue.level or 0, last = last}
end

local function level_now(queue)
  local full = queue.token_cost * queue.burst
  if not queue.level then return full end
  return min(full, queue.level + max(0, now - queue.level_at) * queue.rate)
end

-- Return how many of the queue's tasks may start now, or nil if there is no limit.
local function room(queue)
  local maximum
  if queue.max_running then maximum = max(0, queue.max_running - running(queue)) end
  if queue.rate then
    local tokens = queue.is_window and limits.window.tokens(limits.window.of_queue(queue), now)
      or floor(level_now(queue) / queue.token_cost)
    if not maximum or tokens < maximum then maximum = tokens end
  end
  return maximum
end

local function count_starts(queue, n)
  if queue.is_window and n > 0 then
    local window = limits.window.add(limits.window.of_queue(queue), n, now)
    queue.level, queue.level_at, queue.service_changed = window.starts, window.last, true
  elseif queue.rate and n > 0 then
    queue.level, queue.level_at, queue.service_changed = level_now(queue) - n * queue.token_cost, now, true
  end
end

-- Port of return_token in _rules/queue_rate.py.
local function return_queue_token(queue, claimed_at)
  if queue.rate and not queue.served then take_service(queue, redis.call('GET', queue_key('served', queue.name))) end
  if not (queue.rate and queue.level) then return end
  local full = queue.token_cost * queue.burst
  if queue.is_window then
    queue.level, queue.service_changed = limits.window.without_start(limits.window.of_queue(queue), claimed_at), true
  elseif (now - claimed_at) * queue.rate < full then
    queue.level, queue.level_at, queue.service_changed = min(full, level_now(queue) + queue.token_cost), now, true
  end
end

local function next_start_at(queue)
  if not queue.rate then return nil end
  if queue.is_window then
    local window = limits.window.of_queue(queue)
    return limits.window.tokens(window, now) == 0 and limits.window.room_at(window, 1) or nil
  end
  local missing = queue.token_cost - level_now(queue)
  if missing > 0 then return now - floor(-missing / queue.rate) end
end

-- ── checking for work ──

local DUE = {'delayed', 'retries', 'blocks', 'leases', 'expiring'}
local DELAYS, LEASES = {'delayed', 'retries', 'blocks'}, {'leases'}
local DELAYS_AND_LEASES = {'delayed', 'retries', 'blocks', 'leases'}
local DUE_INDEXES, TIMER_INDEXES = {'owing', 'returning'}, {'resuming', 'opening'} -- not rated, rated (limits.lua)
local LIMIT_INDEXES = {DUE_INDEXES[1], DUE_INDEXES[2], TIMER_INDEXES[1], TIMER_INDEXES[2]}

-- Return whether a list of the queue's parked tasks is due or has a timer.
local function has_limit_lists(queue) return queue.limited and has_members(queue, LIMIT_INDEXES) end

local function refresh_due_time(queue)
  local due_at
  for i = 1, 5 do
    local _, score = zfirst(queue_set(queue, DUE[i]))
    if score and (not due_at or score < due_at) then due_at = score end
  end
  if due_at ~= queue.due then queue.due, queue.dirty = due_at, true end
end

-- Return when the next task becomes due or the rate next allows a start, or nil.
local function next_due_time(queue)
  local next_at = next_start_at(queue)
  if queue.limited and has_members(queue, TIMER_INDEXES) then -- a token for a parked task also counts
    for _, kind in ipairs(TIMER_INDEXES) do
      local _, due_at = zfirst(queue_set(queue, kind))
      if due_at and (not next_at or due_at < next_at) then next_at = due_at end
    end
  end
  if not queue.due then return next_at end
  for _, kind in ipairs(has_members(queue, DELAYS) and DELAYS_AND_LEASES or LEASES) do -- an expiring task is not work
    local _, due_at = zfirst(queue_set(queue, kind))
    if due_at and (not next_at or due_at < next_at) then next_at = due_at end
  end
  return next_at
end

-- Return whether a claim could find a ready task, or a parked task to unpark.
local function has_claimable(queue, runs)
  return (queue.flows > 0 and has_members(queue, kinds_of_specs(queue, 'turns', runs)))
    or has_members(queue, kinds_of_specs(queue, 'line', runs)) or (queue.limited and has_members(queue, DUE_INDEXES))
end
