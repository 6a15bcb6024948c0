-- A claim from a large set of queues opens only those that may have work for it: the first in serving order, and those
-- whose eligibility only a claim can determine because they have due timers, a limit or a rate. Port of
-- _rules/queue_ranking.py, which explains the rule.
--
-- The server keeps a *ranking* for each such set of queues, which all its workers share. A claim updates it for the
-- queues that have changed (queue.lua) and reads its first entries, so the other queues cost nothing. A *band* is a
-- priority level.
--
-- set:<digest>          SET of the queue names (subscribe.lua)
-- ranked:<digest>       "the time when the ranking was built,the bands that it has had since"
-- rank:<band>:<digest>  ZSET of the queues whose first task has this priority and may start, by service over weight
-- rank:10:<digest>      ZSET of queues by the time from which a claim must open them
--
-- All of this is derived from the queues and has a TTL. It is rebuilt every few seconds, because parts may have been
-- evicted and earlier versions of taskmq do not report their changes.
--
-- @export many_queues

local many_queues = {}

local CATCH_UP = 10 -- _rules/claim.py
local OPEN = 10 -- the pseudo-band of queues that must be opened
local LIFE = 5000000
local TTL = '300' -- TTL in seconds; workers that subscribe by pattern abandon a set whenever a queue appears
local MAX_CHANGES = 4000 -- with more changes than this, rebuilding is faster

function many_queues.subscribe(digest, names)
  local command = {'SADD', key_prefix .. 'set:' .. digest}
  for i = 1, #names do command[i + 2] = names[i] end
  in_pieces(command, 2)
  write('EXPIRE', command[2], TTL)
end

function many_queues.is_known(digest) return redis.call('EXISTS', key_prefix .. 'set:' .. digest) == 1 end

local function live_queues(digest) return redis.call('SINTER', key_prefix .. 'live', key_prefix .. 'set:' .. digest) end

-- ── a ranking within one call ──
--
-- names, stale  the queues to reexamine, as a list and as a set; their stored entries are ignored
-- fresh         for each band, their new scores by name
-- leaders       for each band, the highest service among the queues that are opened in any case
-- unmarked      the states of the queues that do not report their changes yet

local function key_of(ranking, band) return key_prefix .. 'rank:' .. to_text(band) .. ':' .. ranking.digest end

local function mark_stale(ranking, name)
  if not ranking.stale[name] then ranking.stale[name], ranking.names[#ranking.names + 1] = true, name end
end

local function load(digest)
  local ranking = {digest = digest, names = {}, stale = {}, fresh = {[OPEN] = {}}, leaders = {}, unmarked = {}}
  local built_at, bands = match(redis.call('GET', key_prefix .. 'ranked:' .. digest) or '0,', '^(%d+),(%d*)$')
  local names = changes.read(digest, MAX_CHANGES)
  ranking.made, ranking.bands = tonumber(built_at), bands
  ranking.rebuild = not names or now < ranking.made or now >= ranking.made + LIFE
  if ranking.rebuild then
    ranking.made, ranking.names = now, live_queues(digest)
    return ranking
  end
  for band in gmatch(bands, '.') do ranking.fresh[tonumber(band)] = {} end
  ranking.has_changes = #names > 1
  local is_in_set =
    ranking.has_changes and redis.call('SMISMEMBER', key_prefix .. 'set:' .. digest, unpack(names)) or NONE
  for i = 1, #is_in_set do
    if is_in_set[i] == 1 then mark_stale(ranking, names[i]) end
  end
  local due = redis.call('ZRANGEBYSCORE', key_of(ranking, OPEN), '-inf', int_text(now))
  for i = 1, #due do mark_stale(ranking, due[i]) end
  return ranking
end

-- Return the priority of a queue's first task, or nil if it has none. `aging` is the band of an aging queue.
local function band_of(name, queue_state, aging)
  local band
  for spec = 1, #queue_state.specs do
    spec = to_text(spec)
    local member = redis.call('ZRANGE', key_prefix .. 'line:' .. spec .. ':' .. name, '0', '0')[1]
    if member then band = max(band or 0, byte(member) - 48) end
    if queue_state.flows > 0 then
      local turn = redis.call('ZRANGE', key_prefix .. 'turns:' .. spec .. ':' .. name, '0', '0', 'WITHSCORES')[2]
      if turn then band = max(band or 0, aging and 0 or 9 - floor(tonumber(turn) / PRIORITY_STEP)) end
    end
  end
  return band and aging or band
end

local function rank_queue(ranking, name, conf, state, served)
  local queue_state = state and state_of(state)
  if not (queue_state and queue_state.live) then return end
  if not queue_state.ranked then ranking.unmarked[name] = state end
  local settings = settings_of(conf or '')
  local band, due_at = band_of(name, queue_state, settings.aging > 0 and ranking.aging_band), queue_state.due
  -- an empty queue is opened to retire it
  if queue_state.limited or settings.rate or not (band or due_at) then due_at = 0 end
  if queue_state.flows > 0 and set_aside.has_tasks(name) then due_at = 0 end
  ranking.fresh[OPEN][name] = due_at
  if not band or settings.paused then return end
  local service = (served and tonumber(match(served, '^[^,]*')) or 0) / settings.weight
  if due_at and due_at <= now then
    ranking.leaders[band] = max(ranking.leaders[band] or 0, service)
  elseif not settings.max_running or redis.call('ZCARD', queue_key('leases', name)) < settings.max_running then
    ranking.fresh[band] = ranking.fresh[band] or {}
    ranking.fresh[band][name] = service
  end
end

local function refresh(ranking)
  local names = ranking.names
  for from = 1, #names, 1200 do
    local keys, last_index = {}, min(from + 1199, #names)
    for i = from, last_index do
      local n, name = 3 * (i - from), names[i]
      keys[n + 1], keys[n + 2], keys[n + 3] =
        key_prefix .. 'conf:' .. name, key_prefix .. 'state:' .. name, key_prefix .. 'served:' .. name
    end
    local values = redis.call('MGET', unpack(keys))
    for i = from, last_index do
      local position = 3 * (i - from)
      rank_queue(ranking, names[i], values[position + 1], values[position + 2], values[position + 3])
    end
  end
end

local function store_band(ranking, band, names)
  local key, fresh = key_of(ranking, band), ranking.fresh[band]
  local removals, additions = {'ZREM', key}, {'ZADD', key}
  for i = 1, #names do
    local name = names[i]
    if fresh[name] then
      additions[#additions + 1], additions[#additions + 2] = number_text(fresh[name]), name
    elseif not ranking.rebuild then
      removals[#removals + 1] = name
    end
  end
  in_pieces(removals, 2)
  in_pieces(additions, 2)
  if additions[3] then write('EXPIRE', key, TTL) end
end

-- Store the ranking. `opened` are the queues that this call will change, which the next call must reexamine.
local function store(ranking, opened)
  if not (ranking.rebuild or ranking.has_changes or ranking.names[1] or opened[1]) then return end
  local bands, marks, is_open, closed = '', {'MSET'}, {}, {}
  for i = 1, #opened do is_open[opened[i]] = true end
  for i = 1, #ranking.names do
    local name = ranking.names[i]
    if not is_open[name] then
      closed[#closed + 1] = name
      local state = ranking.unmarked[name]
      if state then marks[#marks + 1], marks[#marks + 2] = queue_key('state', name), as_text.ranked(state) end
    end
  end
  for band = 0, OPEN do
    if ranking.rebuild then write('DEL', key_of(ranking, band)) end
    if ranking.fresh[band] then
      store_band(ranking, band, closed)
      if band < OPEN then bands = bands .. to_text(band) end
    end
  end
  if ranking.rebuild or bands ~= ranking.bands then
    write('SET', key_prefix .. 'ranked:' .. ranking.digest, int_text(ranking.made) .. ',' .. bands, 'EX', TTL)
  end
  if ranking.rebuild then write('EXPIRE', key_prefix .. 'set:' .. ranking.digest, TTL) end
  in_pieces(marks, 1)
  in_pieces(changes.mark_read(ranking.digest, opened, TTL), 2)
end

-- ── serving order ──

-- Return the largest score of a band.
local function top_of(ranking, band)
  local key, top = key_of(ranking, band), 0
  for _, service in pairs(ranking.fresh[band]) do top = max(top, service) end
  local last = ranking.rebuild and NONE or redis.call('ZRANGE', key, to_text(-1 - #ranking.names), '-1')
  for i = #last, 1, -1 do
    if not ranking.stale[last[i]] then return max(top, tonumber(redis.call('ZSCORE', key, last[i]))) end
  end
  return top
end

-- Return the first n names of a band, and the scores by name. Scores below `least` count as `least`.
local function first_of(ranking, band, n, least)
  local first, scores = {}, {}
  local function offer(name, score)
    local position, clamped_score = #first + 1, max(score, least)
    while position > 1
      and sorts_before(clamped_score, name, max(scores[first[position - 1]], least), first[position - 1])
    do
      position = position - 1
    end
    if position <= n then
      table.insert(first, position, name)
      scores[name], first[n + 1] = score, nil
    end
  end
  local key = key_of(ranking, band)
  local read =
    ranking.rebuild and NONE or redis.call('ZRANGE', key, '0', to_text(n + #ranking.names - 1), 'WITHSCORES')
  if #read == 2 * (n + #ranking.names) and tonumber(read[#read]) <= least and tonumber(read[2]) < least then
    read = redis.call('ZRANGEBYSCORE', key, '-inf', number_text(least), 'WITHSCORES') -- ties are ordered by name
  end
  for i = 1, #read, 2 do
    local name = read[i]
    if not ranking.stale[name] then
      local score = tonumber(read[i + 1])
      if score <= least then
        offer(name, score)
      elseif #first < n then -- these are already in order
        first[#first + 1], scores[name] = name, score
      end
    end
  end
  local names, fresh = ranking.names, ranking.fresh[band]
  for i = 1, #names do -- also mostly in order
    if fresh[names[i]] then offer(names[i], fresh[names[i]]) end
  end
  return first, scores
end

-- Return the first n queues in serving order, and the best of the others (`unopened`). Returns nil if the order depends
-- on a leading queue whose eligibility only a claim can determine.
local function first_in_turn(ranking, n)
  local names = {}
  for band = 9, 0, -1 do
    if ranking.fresh[band] then
      local top, leader = top_of(ranking, band), ranking.leaders[band] or 0
      local first, services = first_of(ranking, band, n + 1 - #names, top - CATCH_UP)
      for _, name in ipairs(first) do
        if leader > top and services[name] < leader - CATCH_UP then return nil end
        if #names == n then return names, {name = name, band = band, service = services[name], top = top} end
        names[#names + 1] = name
      end
    end
  end
  return names
end

-- Add the queues that determine the next due time. Their stored times may be early, because settling a task does not
-- update them. If two batches of queues are inconclusive, return the next stored time.
local function add_next_due(ranking, names)
  local last, soonest = #names + 2 * BATCH + 1, math.huge
  local first, due_times = first_of(ranking, OPEN, last, -1)
  for i = #names + 1, #first do
    local name = first[i]
    if due_times[name] >= soonest then return nil end
    if i == last then return due_times[name] end
    load_queues({name}, true)
    names[#names + 1], soonest = name, min(soonest, next_due_time(queues[name]) or soonest)
  end
end

-- Return the queues of a set to open for a claim of n, the best unopened queue, and a time at which something may
-- become due in the unopened ones. The ranking applies only if the claim accepts every task (takes_all).
function many_queues.open(digest, n, takes_all, aging_band)
  if not takes_all then return live_queues(digest) end
  local ranking = load(digest)
  ranking.aging_band = aging_band or 0
  refresh(ranking)
  local names, unopened = first_in_turn(ranking, n)
  local next_due_at
  if names then
    local nothing = not (names[1] or unopened)
    for name, due_at in pairs(ranking.fresh[OPEN]) do
      if due_at <= now then names[#names + 1] = name end
    end
    if nothing then next_due_at = add_next_due(ranking, names) end
  else
    names = live_queues(digest)
  end
  store(ranking, names)
  return names, unopened, next_due_at
end

-- Remove from `live` those of these queues that have nothing to claim, now or later.
function many_queues.retire(names)
  for i = 1, #names do
    local queue = queues[names[i]]
    sync(queue)
    if queue.live and not has_claimable(queue) then
      if queue.due then refresh_due_time(queue) end
      if not (queue.due or next_due_time(queue)) then
        queue.live, queue.dirty = false, true
        write('SREM', key_prefix .. 'live', queue.name)
      end
    end
  end
end

-- Return the reply of has_work.lua for these queues. next_due is the next due time of other queues.
function many_queues.has_work(names, handlers, ARGV, first_handler, next_due)
  load_queues(names, true)
  for i = 1, #names do
    local queue = queues[names[i]]
    local due_at = next_due_time(queue)
    if due_at and due_at <= now then return {1, ''} end
    local can_start = not queue.paused and room(queue) ~= 0
    if can_start and handler_pauses.has_claimable(queue, specs_to_run(queue, handlers, ARGV, first_handler, true)) then
      return {1, ''}
    end
    if due_at then next_due = min(next_due or due_at, due_at) end
  end
  return {0, next_due and int_text(next_due - now) or ''}
end
