-- A claim from a large set of queues opens only those that may have work for it: the first in serving order, and those
-- whose eligibility only a claim can determine because they have due timers, a limit or a rate. Port of
-- policy/queue_ranking.py, which explains the rule.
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

local many = {}
do

local CATCH_UP = 10 -- policy/claim.py
local OPEN = 10 -- the pseudo-band of queues that must be opened
local LIFE = 5000000
local KEPT = '300' -- TTL in seconds; workers that subscribe by pattern abandon a set whenever a queue appears
local MAX_CHANGES = 4000 -- with more changes than this, rebuilding is faster

function many.subscribe(digest, names)
  local words = {'SADD', P .. 'set:' .. digest}
  for i = 1, #names do words[i + 2] = names[i] end
  in_pieces(words, 2)
  write('EXPIRE', words[2], KEPT)
end

function many.is_known(digest) return redis.call('EXISTS', P .. 'set:' .. digest) == 1 end

local function live_ones(digest) return redis.call('SINTER', P .. 'live', P .. 'set:' .. digest) end

-- ── a ranking within one call ──
--
-- names, stale  the queues to reexamine, as a list and as a set; their stored entries are ignored
-- fresh         for each band, their new scores by name
-- leaders       for each band, the highest service among the queues that are opened in any case
-- unmarked      the states of the queues that do not report their changes yet

local function key_of(r, band) return P .. 'rank:' .. idle.digits(band) .. ':' .. r.digest end

local function doubt(r, name)
  if not r.stale[name] then r.stale[name], r.names[#r.names + 1] = true, name end
end

local function load(digest)
  local r = {digest = digest, names = {}, stale = {}, fresh = {[OPEN] = {}}, leaders = {}, unmarked = {}}
  local made, bands = match(redis.call('GET', P .. 'ranked:' .. digest) or '0,', '^(%d+),(%d*)$')
  local names = changes.read(digest, MAX_CHANGES)
  r.made, r.bands = tonumber(made), bands
  r.rebuild = not names or now < r.made or now >= r.made + LIFE
  if r.rebuild then
    r.made, r.names = now, live_ones(digest)
    return r
  end
  for band in gmatch(bands, '.') do r.fresh[tonumber(band)] = {} end
  r.has_changes = #names > 1
  local ours = r.has_changes and redis.call('SMISMEMBER', P .. 'set:' .. digest, unpack(names)) or NONE
  for i = 1, #ours do
    if ours[i] == 1 then doubt(r, names[i]) end
  end
  local due = redis.call('ZRANGEBYSCORE', key_of(r, OPEN), '-inf', I(now))
  for i = 1, #due do doubt(r, due[i]) end
  return r
end

-- Return the priority of a queue's first task, or nil if it has none.
local function band_of(name, s, aging)
  local band
  for spec = 1, #s.specs do
    spec = idle.digits(spec)
    local member = redis.call('ZRANGE', P .. 'line:' .. spec .. ':' .. name, '0', '0')[1]
    if member then band = max(band or 0, byte(member) - 48) end
    if s.flows > 0 then
      local turn = redis.call('ZRANGE', P .. 'turns:' .. spec .. ':' .. name, '0', '0', 'WITHSCORES')[2]
      if turn then band = max(band or 0, aging and 0 or 9 - floor(tonumber(turn) / PB)) end
    end
  end
  return band and aging and 0 or band
end

local function place(r, name, conf, state, served)
  local s = state and state_of(state)
  if not (s and s.live) then return end
  if not s.ranked then r.unmarked[name] = state end
  local settings = settings_of(conf or '')
  local band, moment = band_of(name, s, settings.aging > 0), s.due
  if s.limited or settings.rate or not (band or moment) then moment = 0 end -- an empty queue is opened to retire it
  r.fresh[OPEN][name] = moment
  if not band or settings.paused then return end
  local service = (served and tonumber(match(served, '^[^,]*')) or 0) / settings.weight
  if moment and moment <= now then
    r.leaders[band] = max(r.leaders[band] or 0, service)
  elseif not settings.max_running or redis.call('ZCARD', K('leases', name)) < settings.max_running then
    r.fresh[band] = r.fresh[band] or {}
    r.fresh[band][name] = service
  end
end

local function refresh(r)
  local names = r.names
  for from = 1, #names, 1200 do
    local keys, upto = {}, min(from + 1199, #names)
    for i = from, upto do
      local n, name = 3 * (i - from), names[i]
      keys[n + 1], keys[n + 2], keys[n + 3] = P .. 'conf:' .. name, P .. 'state:' .. name, P .. 'served:' .. name
    end
    local got = redis.call('MGET', unpack(keys))
    for i = from, upto do
      local at = 3 * (i - from)
      place(r, names[i], got[at + 1], got[at + 2], got[at + 3])
    end
  end
end

local function store_band(r, band, names)
  local key, fresh = key_of(r, band), r.fresh[band]
  local gone, come = {'ZREM', key}, {'ZADD', key}
  for i = 1, #names do
    local name = names[i]
    if fresh[name] then
      come[#come + 1], come[#come + 2] = real(fresh[name]), name
    elseif not r.rebuild then
      gone[#gone + 1] = name
    end
  end
  in_pieces(gone, 2)
  in_pieces(come, 2)
  if come[3] then write('EXPIRE', key, KEPT) end
end

-- Store the ranking. `opened` are the queues that this call will change, which the next call must reexamine.
local function store(r, opened)
  if not (r.rebuild or r.has_changes or r.names[1] or opened[1]) then return end
  local bands, marks, is_open, closed = '', {'MSET'}, {}, {}
  for i = 1, #opened do is_open[opened[i]] = true end
  for i = 1, #r.names do
    local name = r.names[i]
    if not is_open[name] then
      closed[#closed + 1] = name
      local state = r.unmarked[name]
      if state then marks[#marks + 1], marks[#marks + 2] = K('state', name), as_text.ranked(state) end
    end
  end
  for band = 0, OPEN do
    if r.rebuild then write('DEL', key_of(r, band)) end
    if r.fresh[band] then
      store_band(r, band, closed)
      if band < OPEN then bands = bands .. idle.digits(band) end
    end
  end
  if r.rebuild or bands ~= r.bands then
    write('SET', P .. 'ranked:' .. r.digest, I(r.made) .. ',' .. bands, 'EX', KEPT)
  end
  if r.rebuild then write('EXPIRE', P .. 'set:' .. r.digest, KEPT) end
  in_pieces(marks, 1)
  in_pieces(changes.mark_read(r.digest, opened, KEPT), 2)
end

-- ── serving order ──

-- Return the largest score of a band.
local function top_of(r, band)
  local key, top = key_of(r, band), 0
  for _, service in pairs(r.fresh[band]) do top = max(top, service) end
  local last = r.rebuild and NONE or redis.call('ZRANGE', key, idle.digits(-1 - #r.names), '-1')
  for i = #last, 1, -1 do
    if not r.stale[last[i]] then return max(top, tonumber(redis.call('ZSCORE', key, last[i]))) end
  end
  return top
end

-- Return the first n names of a band, and the scores by name. Scores below `least` count as `least`.
local function first_of(r, band, n, least)
  local first, scores = {}, {}
  local function offer(name, score)
    local at, own = #first + 1, max(score, least)
    while at > 1 and sorts_before(own, name, max(scores[first[at - 1]], least), first[at - 1]) do at = at - 1 end
    if at <= n then
      table.insert(first, at, name)
      scores[name], first[n + 1] = score, nil
    end
  end
  local key = key_of(r, band)
  local read = r.rebuild and NONE or redis.call('ZRANGE', key, '0', idle.digits(n + #r.names - 1), 'WITHSCORES')
  if #read == 2 * (n + #r.names) and tonumber(read[#read]) <= least and tonumber(read[2]) < least then
    read = redis.call('ZRANGEBYSCORE', key, '-inf', real(least), 'WITHSCORES') -- ties are ordered by name
  end
  for i = 1, #read, 2 do
    local name = read[i]
    if not r.stale[name] then
      local score = tonumber(read[i + 1])
      if score <= least then
        offer(name, score)
      elseif #first < n then -- these are already in order
        first[#first + 1], scores[name] = name, score
      end
    end
  end
  local names, fresh = r.names, r.fresh[band]
  for i = 1, #names do -- also mostly in order
    if fresh[names[i]] then offer(names[i], fresh[names[i]]) end
  end
  return first, scores
end

-- Return the first n queues in serving order, and the best of the others (`unopened`). Returns nil if the order depends
-- on a leading queue whose eligibility only a claim can determine.
local function first_in_turn(r, n)
  local names = {}
  for band = 9, 0, -1 do
    if r.fresh[band] then
      local top, leader = top_of(r, band), r.leaders[band] or 0
      local first, services = first_of(r, band, n + 1 - #names, top - CATCH_UP)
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
local function add_next_due(r, names)
  local last, soonest = #names + 2 * BATCH + 1, math.huge
  local first, moments = first_of(r, OPEN, last, -1)
  for i = #names + 1, #first do
    local name = first[i]
    if moments[name] >= soonest then return nil end
    if i == last then return moments[name] end
    load_queues({name}, true)
    names[#names + 1], soonest = name, min(soonest, next_moment(Q[name]) or soonest)
  end
end

-- Return the queues of a set to open for a claim of n, the best unopened queue, and a time at which something may
-- become due in the unopened ones. The ranking applies only if the claim accepts every task (takes_all).
function many.open(digest, n, takes_all)
  if not takes_all then return live_ones(digest) end
  local r = load(digest)
  refresh(r)
  local names, unopened = first_in_turn(r, n)
  local later
  if names then
    local nothing = not (names[1] or unopened)
    for name, moment in pairs(r.fresh[OPEN]) do
      if moment <= now then names[#names + 1] = name end
    end
    if nothing then later = add_next_due(r, names) end
  else
    names = live_ones(digest)
  end
  store(r, names)
  return names, unopened, later
end

-- Remove from `live` those of these queues that have nothing to claim, now or later.
function many.retire(names)
  for i = 1, #names do
    local q = Q[names[i]]
    sync(q)
    if q.live and not has_claimable(q) then
      if q.due then look_again(q) end
      if not (q.due or next_moment(q)) then
        q.live, q.dirty = false, true
        write('SREM', P .. 'live', q.name)
      end
    end
  end
end

-- Return the reply of has_work.lua for these queues. next_due is the next due time of other queues.
function many.has_work(names, ARGV, next_due)
  load_queues(names, true)
  for i = 1, #names do
    local q = Q[names[i]]
    local at = next_moment(q)
    if at and at <= now then return {1, ''} end
    local can_start = not q.paused and room(q) ~= 0
    if can_start and has_claimable(q, specs_to_run(q, tonumber(ARGV[3]), ARGV, 4, true)) then return {1, ''} end
    if at then next_due = min(next_due or at, at) end
  end
  return {0, next_due and I(next_due) or ''}
end

end
