-- The foundation of every script: the key prefix, the clock, and sorted sets that reflect this call's changes.
--
-- All scripts and includes form one library, which the server loads once (client/scripts.py). The includes are listed
-- in order. Each file has its own scope. It sees the variables of this file, and the names in the `@export` lines of
-- earlier includes. A few tables, such as `limits` and `steps`, are exported early and completed by later includes.
-- Each script begins by naming its arguments.
--
-- @include format           the string formats of tasks, partitions and queues, and their patterns
-- @include window           a sliding window of starts
-- @include budget           the budget of a limit key
-- @include details          the state of a partition that earlier versions do not know
-- @include time_share       the tags of a queue that shares time
-- @include clocks           the clocks that order the turns of partitions
-- @include queue            a queue: settings, state, rate
-- @include handler_pauses   the pauses of handlers
-- @include task             tasks as tables
-- @include key_usage        how much of a limit key is in use
-- @include partition_rate   the rate of a partition
-- @include fixed_periods    the months and other fixed periods of a budget
-- @include partition_budget
--                           the budget, the usage and the credit of a customer
-- @include limit_rules      the current limit of a task
-- @include key_line         which waiting task gets a key's room
-- @include limits           storing limit keys and their parked tasks
-- @include partitions       partitions: eligibility and serving order
-- @include granted_tasks    starting tasks that have had their turns at limit keys first
-- @include due_lines        finding due tasks behind a flood
-- @include ready_lists      ready lists and timers
-- @include customers        lending the heads of orders to their customers
-- @include set_aside        delaying the tasks that no worker can run
-- @include inheritance      copying the settings of customers into a new queue
-- @include ending           finishing tasks and reaping leases
-- @include steps            workflow steps and their dependencies
-- @include commit           turning all changes into commands
-- @include requeue          making failed and delayed tasks ready
-- @include cancellation     cancelling one task
-- @include choose           the claim rule
-- @include general_claim    the general path of a claim
-- @include number_cache     cached conversions between numbers and strings
-- @include fast_path        the fast path: its rules, and the calls that it declines
-- @include fast_queue       the fast path: reading and writing a queue
-- @include fast_records     the fast path: records after a claim and after a success
-- @include fast_limits      the fast path: limit keys for which no task waits
-- @include fast_partition_state
--                           the fast path: loading and storing partitions
-- @include fast_partitions  the fast path: the rules of partitions
-- @include fast_customers   the fast path: orders within customers
-- @include fast_turns       the fast path: the turns of partitions in a claim
-- @include fast_enqueue     the fast path of an enqueue
-- @include fast_claim       the fast path of a claim
-- @include fast_settle      the fast path of a settle
-- @include many_queues      choosing which of many queues a claim opens
--
-- An export is copied when the library loads, so a shared variable that is assigned later must be declared here.
-- The functions in `resets` recreate per-call state, and keep tables that were not used.
--
-- The nils in table constructors, also as `a = nil`, reserve room, because growing a table costs more than everything
-- else done with it.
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
-- Names used in all files:
--   key_prefix                the prefix of all keys
--   shared_prefix             the prefix of keys that belong to no queue, such as t:<id>: key_prefix, plus the hash
--                             tag in a cluster
--   queue_key, object_key     a queue's key, and that of one of its named objects: queue_key('state', 'emails'),
--                             object_key('part', 'emails', '!c7')
--   pending_writes            the commands to send at the end
--   sorted_sets               sorted sets by key (zset)
--   PRIORITY_STEP             the score increment of one priority (clocks.lua)
-- In stored names and table fields, a "flow" is a partition and a "line" is a ready list. The fields q, f, c, m, s and
-- z hold a queue, a partition, a candidate (general_claim.lua), a member, its score and its sorted set.

local run = {} -- the scripts by name
local fast_path = {} -- fast-path variants (fast_path.lua); returning nil falls back to the general path
local key_prefix, now, shared_prefix
local slot_name -- in a cluster, the name that selects the slot; otherwise nil
local pending_writes
local resets = {}
local is_clean = false -- whether the per-call state is as `resets` leave it
local queues, queue_list -- queues by name, and in the order in which they were read (queue.lua)
local seq, stored_seq -- the last seq assigned to a task, and the value of the key `seq` before this call
local tasks -- tasks by id; false if the task does not exist (task.lua)
local raw -- the records read so far, by id; they are parsed on demand
local changed -- tasks to be written
local limit_states, wakes -- limits by key, and the number of waiters to wake by queue (limits.lua)
local defers_wakes -- whether wake-ups stay in `wakes` until the end of exchange.lua
local sets -- the call's MSET (commit.lua)
local halted, parked_now -- whether a claim must end (choose.lua), and the number of tasks that it has parked
local woken -- added to every reply in a cluster: the number of waiters to wake
local begun -- likewise: 1 if the queue is new, and 2 if a claim needs the records of customers (inheritance.lua)

-- Lua's standard libraries are unavailable while the server loads a function library, so bind them on the first call.
-- A function reads a global through a metatable, so the frequent ones are bound too.
local format, sub, byte, find, match, gmatch, concat, floor, max, min
local function frequent_globals() return redis, unpack, next, pairs, tonumber, setmetatable end
local redis, unpack, next, pairs, tonumber, setmetatable = redis

local function reset()
  for i = 1, #resets do resets[i]() end
end

local enter_script
do
local function prepare()
  format, sub, byte, find = string.format, string.sub, string.byte, string.find
  match, gmatch = string.match, string.gmatch
  concat, floor, max, min = table.concat, math.floor, math.max, math.min
  redis, unpack, next, pairs, tonumber, setmetatable = frequent_globals()
end

function enter_script(name, KEYS, ARGV)
  if not format then prepare() end
  if not is_clean then reset() end -- the previous call failed
  is_clean = false
  key_prefix, shared_prefix, slot_name = ARGV[1], ARGV[1], nil
  if KEYS[1] then
    shared_prefix = sub(KEYS[1], 1, -#'state' - 1)
    slot_name = sub(shared_prefix, #key_prefix + 2, -#'}:' - 1)
  end
  if ARGV[2] == '0' then
    local time = redis.call('TIME')
    now = time[1] * 1000000 + time[2]
  else
    now = ARGV[2] + 0
  end
  local reply = fast_path[name] and fast_path[name](ARGV, 3, #ARGV)
  if reply then
    if slot_name then
      reply = {reply, woken, begun}
      woken = 0
    end
    is_clean = true
    return reply
  end
  reply = run[name](ARGV)
  if slot_name then reply = {reply, woken, begun} end
  if not is_clean then reset() end
  is_clean = true
  return reply
end
end

-- Return the arguments from ARGV[first] on. `unpack` would fail for several thousand.
local function arguments_from(ARGV, first)
  local arguments = {}
  for i = first, #ARGV do arguments[i - first + 1] = ARGV[i] end
  return arguments
end

-- Return the ARGV of another script, whose own arguments are ARGV[first] to ARGV[last], or to the end.
local function script_arguments(ARGV, first, last)
  last = last or #ARGV
  local arguments = {ARGV[1], ARGV[2], unpack(ARGV, first, min(last, first + 99))} -- a short list needs no resize
  for i = first + 100, last do arguments[i - first + 3] = ARGV[i] end
  return arguments
end

-- Return the key of a queue's structure, or of one of its named objects. Mirrors keys.py.
local function queue_key(kind, name)
  if not slot_name then return key_prefix .. kind .. ':' .. name end
  if name ~= slot_name then error('queue ' .. name .. ' is not in the slot of ' .. slot_name) end
  return shared_prefix .. kind
end
local function object_key(kind, name, part)
  if not slot_name then return key_prefix .. kind .. ':' .. #name .. ':' .. name .. ':' .. part end
  return queue_key(kind .. ':', name) .. part
end

-- Maximum number of tasks that one call promotes or deletes, over all its queues. Costlier work (partitions, expired
-- leases, expired tasks) is limited to half as many, and unparking to at most a quarter (claim.lua). Each task blocks
-- the server for 15 to 80 µs, and calls are cheap, so larger batches would gain nothing. Without a limit, leases that
-- expire together can block the server for 600 ms.
--
-- The longest calls still take 6 to 10 ms. Up to half of that is Lua's garbage collector sweeping after large enqueues.
local BATCH, HALF = 48, 24

-- Format an integer for a command. Lua's default keeps only 14 digits, and formats -0 and 1e+15 differently on Redis
-- and Valkey. %d takes a third of the time of %.0f or of an implicit conversion.
local small_integers = {}
for value = -16, 256 do small_integers[value] = value .. '' end
local function int_text(value) return small_integers[value] or format('%d', value) end

-- Format any number for a command. Integers, the common case, take a tenth of the time.
local function number_text(value)
  return value == floor(value) and value < 2 ^ 53 and int_text(value) or format('%.17g', value)
end

-- Return whether string `first` sorts before `second` by bytes. Lua's < depends on the server's locale.
local function bytes_precede(first, second)
  if first == second then return false end
  local from, n = 1, min(#first, #second)
  while from + 7 <= n and sub(first, from, from + 7) == sub(second, from, from + 7) do from = from + 8 end
  for i = from, n do
    local first_byte, second_byte = byte(first, i), byte(second, i)
    if first_byte ~= second_byte then return first_byte < second_byte end
  end
  return #first < #second
end

-- Create a cache of parsed strings that persists across calls. Values must depend only on the string and must not be
-- modified. The cache is cleared when it is full. Returns two functions: get and put.
local function new_cache(maximum)
  local entries, n = {}, 0
  return function(text) return entries[text] end, function(text, parsed)
    n = n + 1
    if n > maximum then entries, n = {}, 1 end
    entries[text] = parsed
    return parsed
  end
end

local function write(...) pending_writes[#pending_writes + 1] = {...} end
local function send()
  for i = 1, #pending_writes do redis.call(unpack(pending_writes[i])) end
end

local NONE = {} -- a shared table that must stay empty

-- ── sorted sets ──

local zset, zadd, zrem, zfirst, zscore, walk, sorted_sets
do

-- The fields of a sorted set:
--   entries             the members and scores read so far, alternating; read_all means that none remain
--   at                  the position of the first entry that may not have been removed
--   added, removed      this call's changes, which override the server's data: member → score, member → true
--   first, first_score  the smallest entry of `added`. It must be recomputed if `first` is false. Otherwise, a
--                       member in `ties`, which has the same score, may still precede it

resets[#resets + 1] = function()
  pending_writes, sorted_sets, woken, begun = {nil, nil, nil, nil, nil, nil, nil, nil}, {}, 0, 0
end
function zset(key)
  local sorted_set = sorted_sets[key]
  if not sorted_set then
    sorted_set = {
      key = key, entries = NONE, at = 1, read_all = false, added = NONE, removed = NONE,
      first = nil, first_score = nil -- a ninth field would double the table
    }
    sorted_sets[key] = sorted_set
  end
  return sorted_set
end

-- Read `page_size` more members.
local function zload(sorted_set, page_size)
  local length = #sorted_set.entries
  local first, last = int_text(length / 2), int_text(length / 2 + page_size - 1)
  local page = redis.call('ZRANGE', sorted_set.key, first, last, 'WITHSCORES')
  local entries = length == 0 and page or sorted_set.entries
  for i = 1, #page, 2 do
    entries[length + i] = page[i]
    entries[length + i + 1] = page[i + 1] + 0
  end
  sorted_set.entries, sorted_set.read_all = entries, #page < 2 * page_size
end

function zadd(sorted_set, member, score)
  if sorted_set.added == NONE then sorted_set.added = {[member] = score} else sorted_set.added[member] = score end
  -- assigning nil to a missing key can make a table grow
  if sorted_set.removed[member] then sorted_set.removed[member] = nil end
  if sorted_set.first == false then return end
  if sorted_set.first == member then
    sorted_set.first = false
  elseif sorted_set.first == nil or score < sorted_set.first_score then
    sorted_set.first, sorted_set.first_score = member, score
  elseif score == sorted_set.first_score then
    -- Defer the comparison. Leases and finished tasks often share a score and a 30-byte prefix, and their minimum is
    -- rarely needed. Comparing each one here would take a quarter of the time of a claim of 100.
    local ties = sorted_set.ties
    if ties then ties[#ties + 1] = member else sorted_set.ties = {member} end
  end
end

function zrem(sorted_set, member)
  if sorted_set.first == member then sorted_set.first = false end
  if sorted_set.added[member] then sorted_set.added[member] = nil end
  if sorted_set.read_all and not sorted_set.entries[1] then return end -- the server has nothing to remove
  if sorted_set.removed == NONE then sorted_set.removed = {[member] = true} else sorted_set.removed[member] = true end
end

-- Return the smallest member that this call has added, and its score.
local function first_added(sorted_set)
  if sorted_set.first == false then
    sorted_set.first = nil
    for member, score in pairs(sorted_set.added) do
      if sorted_set.first == nil or score < sorted_set.first_score
        or (score == sorted_set.first_score and bytes_precede(member, sorted_set.first))
      then
        sorted_set.first, sorted_set.first_score = member, score
      end
    end
  elseif sorted_set.ties then
    for i = 1, #sorted_set.ties do
      local member = sorted_set.ties[i]
      if sorted_set.added[member] == sorted_set.first_score and bytes_precede(member, sorted_set.first) then
        sorted_set.first = member
      end
    end
    sorted_set.ties = nil
  end
  return sorted_set.first, sorted_set.first_score
end

-- Return the first member and its score, or nil if the set is empty. Reads `page_size` members at a time.
function zfirst(sorted_set, page_size)
  local member, score
  while true do
    member = sorted_set.entries[sorted_set.at]
    if member == nil then
      if sorted_set.read_all then break end
      zload(sorted_set, page_size or 1)
    elseif sorted_set.added[member] or sorted_set.removed[member] then
      sorted_set.at = sorted_set.at + 2
    else
      score = sorted_set.entries[sorted_set.at + 1]
      break
    end
  end
  if sorted_set.added == NONE then return member, score end
  local added, added_score = first_added(sorted_set)
  if added and (member == nil or added_score < score or (added_score == score and bytes_precede(added, member))) then
    return added, added_score
  end
  return member, score
end

-- Return a member's score, or nil if it is not in the set.
function zscore(sorted_set, member)
  if sorted_set.removed[member] then return nil end
  if sorted_set.entries[sorted_set.at] == member and not sorted_set.added[member] then
    return sorted_set.entries[sorted_set.at + 1]
  end
  local score = sorted_set.added[member] or redis.call('ZSCORE', sorted_set.key, member)
  return score and tonumber(score)
end

-- Return a cursor over a set's current contents. `step` advances it to the next member `m` with score `s`, and `m` is
-- nil at the end. It reads `first` members, and then at least `page` at a time, doubling the number read.
local function cursor(sorted_set, first, page)
  local added = NONE
  if next(sorted_set.added) then
    added = {}
    for member, score in pairs(sorted_set.added) do added[#added + 1] = {member, score} end
    table.sort(added, function(a, b) return a[2] < b[2] or (a[2] == b[2] and bytes_precede(a[1], b[1])) end)
  end
  return {z = sorted_set, at = sorted_set.at, added = added, added_at = 1, first = first, page = page}
end

local function step(cursor)
  local sorted_set, member, score = cursor.z, nil, nil
  while true do
    member = sorted_set.entries[cursor.at]
    if member == nil then
      if sorted_set.read_all then break end
      zload(sorted_set, sorted_set.entries[1] and max(cursor.page, #sorted_set.entries / 2) or cursor.first)
    elseif sorted_set.added[member] or sorted_set.removed[member] then
      cursor.at = cursor.at + 2
    else
      score = sorted_set.entries[cursor.at + 1]
      break
    end
  end
  local added = cursor.added[cursor.added_at]
  if added and (member == nil or added[2] < score or (added[2] == score and bytes_precede(added[1], member))) then
    cursor.added_at = cursor.added_at + 1
    cursor.m, cursor.s = added[1], added[2]
  else
    cursor.m, cursor.s = member, score
    if member then cursor.at = cursor.at + 2 end
  end
end

-- Return an iterator that merges several sets. It yields member, score and set, and nil at the end.
function walk(sets, first, page)
  local cursors = {nil}
  for i = 1, #sets do cursors[i] = cursor(sets[i], first, page) end
  if #cursors == 1 then
    local set_cursor = cursors[1]
    return function()
      step(set_cursor)
      return set_cursor.m, set_cursor.s, set_cursor.z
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
      local set_cursor = cursors[i]
      if set_cursor.m
        and (not last or set_cursor.s < last.s or (set_cursor.s == last.s and bytes_precede(set_cursor.m, last.m)))
      then
        last = set_cursor
      end
    end
    if last then return last.m, last.s, last.z end
  end
end

end
