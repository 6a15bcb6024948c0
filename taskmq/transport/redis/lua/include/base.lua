-- The foundation of every script: the key prefix, the clock, and sorted sets that reflect this call's changes.
--
-- All scripts and includes form one library, which the server loads once (client/scripts.py). The includes are listed
-- in order, and each uses only those above it:
--
-- @include base             this file
-- @include format           the string formats of tasks, partitions and queues, and their patterns
-- @include window           a sliding window of starts
-- @include queue            a queue: settings, state, rate
-- @include task             tasks as tables
-- @include limits           concurrency limits by key
-- @include partitions       partitions: eligibility and serving order
-- @include ready_lists      ready lists and timers
-- @include ending           finishing tasks and reaping leases
-- @include steps            workflow steps and their dependencies
-- @include commit           turning all changes into commands
-- @include requeue          making failed and delayed tasks ready
-- @include choose           the claim rule
-- @include claim            the general path of a claim
-- @include idle_queue       the fast path: reading and writing a queue
-- @include fast_records     the fast path: records after a claim and after a success
-- @include fast_partitions  the fast path: partitions
-- @include fast_path        the fast path: publish, reserve, settle
-- @include many_queues      choosing which of many queues a claim opens
--
-- Lua allows a function only 200 locals, so an include first declares what it exports and keeps the rest between `do`
-- and `end`. The functions in `resets` recreate per-call state, and keep tables that were not used.
--
-- A script's body only reads from the server. It makes its changes in Lua tables, and `commit` turns them into commands
-- at the very end, without using their replies. (The fast path does its own writes, also at its end.) A script that
-- fails halfway has therefore changed nothing, and the same file can run outside the server, with its reads under WATCH
-- and its writes in one MULTI/EXEC (?lua=off).
--
-- ARGV[1]  the prefix of all keys
-- ARGV[2]  the time in microseconds, or 0 to use the server's clock
-- KEYS     in a cluster, {p}{name}:state and a key that never exists. A call then concerns one queue (or other
--          name), and all its keys are in that name's slot. The second key makes the server reply TRYAGAIN while
--          the slot is migrating.
--
-- Short names used in all files:
--   P      the prefix of all keys
--   H      the prefix of keys that belong to no queue, such as t:<id>: P, plus the hash tag in a cluster
--   K, K2  a queue's key, and that of one of its named objects: K('state', 'emails'), K2('part', 'emails', '!c7')
--   I      formats an integer
--   W      the commands to send at the end
--   Z      sorted sets by key (zset)
--   Q, QN  queues by name, and in the order in which they were read (queue.lua)
--   T      tasks by id (task.lua)
--   L      limits by key (limits.lua)
--   U, PB  the score increments of one turn and one priority (queue.lua)
-- Common locals: q is a queue, f a partition (called a flow in stored names), t a task, m and s a sorted-set member and
-- its score, c a candidate and v a view (claim.lua). In identifiers, "line" means a ready list.

local run = {} -- the scripts by name
local fast_path = {} -- fast-path variants (fast_path.lua); returning nil falls back to the general path
local P, now, H
local home -- in a cluster, the name that selects the slot; otherwise nil
local W
local resets, clean = {}, false
local woken, begun -- added to every reply in a cluster: the number of waiters to wake, and whether the queue is new

-- Lua's standard libraries are unavailable while the server loads a function library, so bind them on the first call.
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
  if not clean then -- the previous call failed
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

-- Return the key of a queue's structure, or of one of its named objects. Mirrors keys.py.
local function K(what, name)
  if not home then return P .. what .. ':' .. name end
  if name ~= home then error('queue ' .. name .. ' is not in the slot of ' .. home) end
  return H .. what
end
local function K2(what, name, part)
  if not home then return P .. what .. ':' .. #name .. ':' .. name .. ':' .. part end
  return K(what .. ':', name) .. part
end

-- Maximum number of tasks that one call promotes or deletes, over all its queues. Costlier work (partitions, expired
-- leases, expired tasks) is limited to half as many, and unparking to at most a quarter (reserve.lua). Each task blocks
-- the server for 15 to 80 µs, and calls are cheap, so larger batches would gain nothing. Without a limit, leases that
-- expire together can block the server for 600 ms.
--
-- The longest calls still take 6 to 10 ms. Up to half of that is Lua's garbage collector sweeping after large enqueues.
local BATCH, HALF = 48, 24

-- Format an integer for a command. Lua's default keeps only 14 digits, and formats -0 and 1e+15 differently on Redis
-- and Valkey. %d takes a third of the time of %.0f.
local function I(x) return format('%d', x) end

-- Format any number for a command. Integers, the common case, take a tenth of the time.
local function real(x) return x == floor(x) and x < 2 ^ 53 and I(x) or format('%.17g', x) end

-- Return whether string a sorts before b by bytes. Lua's < depends on the server's locale.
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

-- Create a cache of parsed strings that persists across calls. Values must depend only on the string and must not be
-- modified. The cache is cleared when it is full. Returns two functions: get and put.
local function new_cache(maximum)
  local known, n = {}, 0
  return function(text) return known[text] end, function(text, meaning)
    n = n + 1
    if n > maximum then known, n = {}, 1 end
    known[text] = meaning
    return meaning
  end
end

local function write(...) W[#W + 1] = {...} end
local function send()
  for i = 1, #W do redis.call(unpack(W[i])) end
end

local NONE = {} -- a shared table that must stay empty

-- ── sorted sets ──

local zset, zadd, zrem, zfirst, zlast, zscore, walk, Z
do

-- The fields of a sorted set:
--   members, scores     the entries read so far, in order; n is their number, and read_all means that none remain
--   at                  the position of the first entry that may not have been removed
--   added, removed      this call's changes, which override the server's data: member → score, member → true
--   first, first_score  the smallest entry of `added`. It must be recomputed if `stale` is set. Otherwise, a member
--                       in `ties`, which has the same score, may still precede it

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

-- Read k more members.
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
  if z.removed[member] then z.removed[member] = nil end -- assigning nil to a missing key can make a table grow
  if z.stale then return end
  if z.first == member then
    z.stale = true
  elseif z.first == nil or score < z.first_score then
    z.first, z.first_score, z.ties = member, score, nil
  elseif score == z.first_score then
    -- Defer the comparison. Leases and finished tasks often share a score and a 30-byte prefix, and their minimum is
    -- rarely needed. Comparing each one here would take a quarter of the time of a claim of 100.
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

-- Return the smallest member that this call has added, and its score.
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

-- Return the first member and its score, or nil if the set is empty. Reads k members at a time.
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

-- Return the largest score, or nil if the set is empty.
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

-- Return a member's score, or nil if it is not in the set.
function zscore(z, member)
  if z.removed[member] then return nil end
  if z.members[z.at] == member and not z.added[member] then return z.scores[z.at] end
  local score = z.added[member] or redis.call('ZSCORE', z.key, member)
  return score and tonumber(score)
end

-- Return a cursor over a set's current contents. `step` advances it to the next member m with score s, and m is nil at
-- the end. It reads `first` members and then `page` at a time.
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

-- Return an iterator that merges several sets. It yields member, score and set, and nil at the end.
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
