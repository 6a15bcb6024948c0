-- What every script stands on: the prefix, the clock, and sorted sets with this call's own changes.
--
-- All scripts and includes are one library, which the server loads once (client/scripts.py). This is the order of the
-- includes; each uses only what is above it:
--
-- @include base             this file
-- @include format           the texts of tasks, partitions and queues, and the patterns that read them
-- @include window           a sliding window of starts
-- @include queue            a queue: settings, state, rate
-- @include task             tasks as tables
-- @include limits           concurrency limits by key
-- @include flow             partitions: who may run, and whose turn it is
-- @include line             where a task waits, and its moves from there
-- @include ending           how tasks and deliveries end
-- @include steps            steps of workflows that wait for others
-- @include commit           all changes become commands
-- @include revive           dead letters are queued again
-- @include choose           the claim rule
-- @include claim            the general path of a claim
-- @include idle_queue       the fast path: what it reads and writes of a queue
-- @include fast_records     the fast path: records after a claim, and after a success
-- @include fast_partitions  the fast path: partitions
-- @include fast_path        the fast path: publish, reserve, settle
-- @include many_queues      which of very many queues a claim opens
--
-- An include first names what it gives to the others, because Lua allows a function 200 locals, and keeps the rest
-- between `do` and `end`. What lives for one call only is made again by the functions in `resets`; a table that nobody
-- has used stays.
--
-- A script's body only reads. What it wants to change it changes in Lua tables, and `commit` turns them into commands
-- at the very end, none of whose replies is used. (The fast path has writes of its own, also at its end.) So a script
-- that fails half-way has changed nothing, and the same file can run outside the server: its reads under WATCH, its
-- writes as one MULTI/EXEC (?lua=off).
--
-- ARGV[1] prefix of all keys   ARGV[2] the time in microseconds, 0: the server's clock
-- KEYS    in a cluster {p}{name}:state, and a key that never exists. There a call is about one queue (or another name),
--         and all its keys are in that name's slot. The second key makes the server reply TRYAGAIN while the slot
--         moves.
--
-- Short names that everybody uses:
--   P      prefix of all keys
--   H      prefix of the keys that belong to no queue, such as t:<id>: P, in a cluster with the slot
--   K, K2  the key of a queue and of something that it has by name: K('state', 'emails'), K2('part', 'emails', '!c7')
--   I      an integer as text
--   W      commands to be sent at the end
--   Z      sorted sets by key (zset)
--   Q, QN  queues by name, and in the order in which they were read (queue.lua)
--   T      tasks by id (task.lua)
--   L      limits by key (limits.lua)
--   U, PB  in scores, one turn and one priority (queue.lua)
-- and as locals: q a queue, f a flow, t a task, m and s a member of a sorted set and its score, c a candidate, v a view
-- (claim.lua)

local run = {} -- the scripts by name
local fast_path = {} -- the same for plain calls (fast_path.lua); one that returns nil leaves the call to the general path
local P, now, H
local home -- in a cluster the name that decides the slot, else nil
local W
local resets, clean = {}, false
local woken, begun -- in a cluster these go with every reply: how many waiters there is work for, whether the queue is new

-- While it loads a library a server keeps Lua's own libraries from it; they are there at the first call.
local format, sub, byte, match, gmatch, concat, floor, max, min
local function prepare()
  format, sub, byte, match, gmatch = string.format, string.sub, string.byte, string.match, string.gmatch
  concat, floor, max, min = table.concat, math.floor, math.max, math.min
end

local function reset()
  for i = 1, #resets do resets[i]() end
end

local function enter_script(name, KEYS, ARGV)
  if not format then prepare() end
  if not clean then -- the last one failed
    reset()
    clean = true
  end
  P, H, home = ARGV[1], ARGV[1], nil
  if KEYS[1] then
    H = sub(KEYS[1], 1, -#'state' - 1)
    home = sub(H, #P + 2, -#'}:' - 1)
  end
  if ARGV[2] == '0' then
    local time = redis.call('TIME')
    now = time[1] * 1000000 + time[2]
  else
    now = ARGV[2] + 0
  end
  local reply = fast_path[name] and fast_path[name](ARGV)
  if reply then
    if home then
      reply = {reply, woken, begun}
      woken = 0
    end
    return reply
  end
  clean = false
  reply = run[name](ARGV)
  if home then reply = {reply, woken, begun} end
  reset()
  clean = true
  return reply
end

-- The keys of a queue, and of what it has by name. Twin of keys.py.
local function K(what, name)
  if not home then return P .. what .. ':' .. name end
  if name ~= home then error('queue ' .. name .. ' is not in the slot of ' .. home) end
  return H .. what
end
local function K2(what, name, part)
  if not home then return P .. what .. ':' .. #name .. ':' .. name .. ':' .. part end
  return K(what .. ':', name) .. part
end

-- Most tasks that one call promotes or deletes, over all its queues; of what is dearer – in partitions, ended leases,
-- late starts – half as many, and of parked ones that return a quarter, less the more fell due (reserve.lua). Each
-- takes 15 to 80 µs, during which the server answers nobody; and a call is cheap, so more at once would gain nothing.
-- (Without such a bound, leases that ended together held the server for 600 ms.)
--
-- The longest calls still take 6 to 10 ms, up to half of it Lua's collector, which then sweeps what large publishes have
-- left. Rejected: a slower pace of it in all other scripts. The longest calls get a fifth shorter, but those about
-- ordered tasks a tenth dearer, and the heap grows.
local BATCH, HALF = 48, 24

-- An integer in a command. Lua's own way keeps 14 digits, and writes -0 and 1e+15 differently on Redis and Valkey; and
-- %d takes a third of the time of %.0f.
local function I(x) return format('%d', x) end

-- Any number in a command; whole ones, which most are, in a tenth of the time.
local function real(x) return x == floor(x) and x < 2 ^ 53 and I(x) or format('%.17g', x) end

-- Whether text a sorts before b by its bytes. Lua's < asks the server's locale.
local function before(a, b)
  if a == b then return false end
  local from, n = 1, min(#a, #b)
  while from + 7 <= n and sub(a, from, from + 7) == sub(b, from, from + 7) do from = from + 8 end
  for i = from, n do
    local x, y = byte(a, i), byte(b, i)
    if x ~= y then return x < y end
  end
  return #a < #b
end

-- A cache for many calls, of what a text means: only what follows from the text alone, and nobody may change it. When
-- it is full it is emptied. Returns two functions: look up, and remember.
local function new_cache(most)
  local known, n = {}, 0
  return function(text) return known[text] end, function(text, meaning)
    n = n + 1
    if n > most then known, n = {}, 1 end
    known[text] = meaning
    return meaning
  end
end

local function write(...) W[#W + 1] = {...} end
local function send()
  for i = 1, #W do redis.call(unpack(W[i])) end
end

local NONE = {} -- stays empty

-- ── sorted sets ──

local zset, zadd, zrem, zfirst, zlast, zscore, walk, Z
do

-- members, scores  what was read so far, in order; n: how much that is; read_all: there is no more
-- at               position of the first that may still be there
-- added, removed   this call's changes, which hide what the server has: member → score, member → true
-- first, first_score  the first of `added`; but when `stale` it must be looked for again, and otherwise one of `ties`,
--                  which have its score, may be before it

resets[#resets + 1] = function() W, Z, woken, begun = {}, {}, 0, 0 end
function zset(key)
  local z = Z[key]
  if not z then
    z = {
      key = key, members = NONE, scores = NONE, n = 0, at = 1, read_all = false, added = NONE, removed = NONE,
      dirty = false
    }
    Z[key] = z
  end
  return z
end

-- Read k more of its members.
local function zload(z, k)
  local read = redis.call('ZRANGE', z.key, z.n, z.n + k - 1, 'WITHSCORES')
  if #read > 0 and z.n == 0 then z.members, z.scores = {}, {} end
  local members, scores, n = z.members, z.scores, z.n
  for i = 1, #read, 2 do
    n = n + 1
    members[n], scores[n] = read[i], tonumber(read[i + 1])
  end
  z.read_all = n - z.n < k
  z.n = n
end

local function begin_changes(z) z.added, z.removed, z.dirty = {}, {}, true end

function zadd(z, member, score)
  if not z.dirty then begin_changes(z) end
  z.added[member] = score
  if z.removed[member] then z.removed[member] = nil end -- to set nil where nothing is makes a table grow
  if z.stale then return end
  if z.first == member then
    z.stale = true
  elseif z.first == nil or score < z.first_score then
    z.first, z.first_score, z.ties = member, score, nil
  elseif score == z.first_score then
    -- Many leases and ended tasks have one score, are alike for 30 letters, and nobody asks for the first of them: to
    -- compare each one here took a quarter of a claim of 100.
    local ties = z.ties
    if ties then ties[#ties + 1] = member else z.ties = {member} end
  end
end

function zrem(z, member)
  if not z.dirty then begin_changes(z) end
  if z.first == member then z.stale = true end
  if z.added[member] then z.added[member] = nil end
  z.removed[member] = true
end

-- The first member that this call has added, and its score.
local function first_added(z)
  if z.stale then
    z.first, z.stale, z.ties = nil, nil, nil
    for member, score in pairs(z.added) do
      if z.first == nil or score < z.first_score or (score == z.first_score and before(member, z.first)) then
        z.first, z.first_score = member, score
      end
    end
  elseif z.ties then
    for i = 1, #z.ties do
      local member = z.ties[i]
      if z.added[member] == z.first_score and before(member, z.first) then z.first = member end
    end
    z.ties = nil
  end
  return z.first, z.first_score
end

-- The first member and its score; nil when there is none. Reads k at a time.
function zfirst(z, k)
  local m, s
  while true do
    m = z.members[z.at]
    if m == nil then
      if z.read_all then break end
      zload(z, k or 1)
    elseif z.added[m] or z.removed[m] then
      z.at = z.at + 1
    else
      s = z.scores[z.at]
      break
    end
  end
  local added, score = first_added(z)
  if added and (m == nil or score < s or (score == s and before(added, m))) then return added, score end
  return m, s
end

-- The greatest score; nil when the set is empty.
function zlast(z)
  local greatest
  for _, score in pairs(z.added) do
    if not greatest or score > greatest then greatest = score end
  end
  local from, k = 1, 1
  while true do
    local read = redis.call('ZRANGE', z.key, -(from + k - 1), -from, 'WITHSCORES')
    for i = #read - 1, 1, -2 do
      if not z.added[read[i]] and not z.removed[read[i]] then return max(greatest or 0, tonumber(read[i + 1])) end
    end
    if #read < 2 * k then return greatest end
    from, k = from + k, 100
  end
end

-- The score of a member; nil when it is not there.
function zscore(z, member)
  if z.removed[member] then return nil end
  if z.members[z.at] == member and not z.added[member] then return z.scores[z.at] end
  local score = z.added[member] or redis.call('ZSCORE', z.key, member)
  return score and tonumber(score)
end

-- A cursor over a set as it is now. `step` moves it to the next member m with score s; at the end m is nil. It reads
-- `first` members, then `page` at a time.
local function cursor(z, first, page)
  local added = NONE
  if z.dirty and next(z.added) then
    added = {}
    for m, s in pairs(z.added) do added[#added + 1] = {m, s} end
    table.sort(added, function(a, b) return a[2] < b[2] or (a[2] == b[2] and before(a[1], b[1])) end)
  end
  return {z = z, at = z.at, added = added, added_at = 1, first = first, page = page}
end

local function step(c)
  local z, m, s = c.z, nil, nil
  while true do
    m = z.members[c.at]
    if m == nil then
      if z.read_all then break end
      zload(z, z.n == 0 and c.first or c.page)
    elseif z.added[m] or z.removed[m] then
      c.at = c.at + 1
    else
      s = z.scores[c.at]
      break
    end
  end
  local added = c.added[c.added_at]
  if added and (m == nil or added[2] < s or (added[2] == s and before(added[1], m))) then
    c.added_at = c.added_at + 1
    c.m, c.s = added[1], added[2]
  else
    c.m, c.s = m, s
    if m then c.at = c.at + 1 end
  end
end

-- A function that returns the next member, score and set of several sets read as one; nil at the end.
function walk(sets, first, page)
  local cursors = {}
  for i = 1, #sets do cursors[i] = cursor(sets[i], first, page) end
  if #cursors == 1 then
    local c = cursors[1]
    return function()
      step(c)
      return c.m, c.s, c.z
    end
  end
  local started, last = false, nil
  return function()
    if not started then
      for i = 1, #cursors do step(cursors[i]) end
      started = true
    elseif last then
      step(last)
    end
    last = nil
    for i = 1, #cursors do
      local c = cursors[i]
      if c.m and (not last or c.s < last.s or (c.s == last.s and before(c.m, last.m))) then last = c end
    end
    if last then return last.m, last.s, last.z end
  end
end

end
