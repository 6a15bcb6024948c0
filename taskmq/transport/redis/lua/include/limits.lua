-- Concurrency limits by key. Port of policy/limits.py, which explains them, and transport/memory/limits.py.
--
-- A task that finds no free slot is parked: it moves from its ready list to a parked list. A queue has one parked list
-- for each key, spec and n.
--
-- limit:<key>      "running\n", then "queue\tspec\tn\tparked\towed\tv\tj\n" for each of its parked lists
-- limits           ZSET of the keys that have running or parked tasks
-- parked:<len>:<q>:<spec>:<n>:<key>
--                  ZSET of a parked list's tasks (ready members) by turn.
--                  Strict: the score is (9 - priority) * 2^49 + tag.
--                  Aging: the score is dispatch_at, and the next two keys do not exist
-- theirs:<len>:<q>:<spec>:<n>:<len of key>:<key>:<code>
--                  ZSET of one partition's tasks in the parked list, with their ready-list scores
-- tags:<…>         with the same suffix: ZSET of those tasks' seqs by tag
-- owing:<q>        ZSET of "key\0n\0spec" for the parked lists that are owed an unparking
--
-- A limit with a rate (policy/key_rate.py) has terms (limit_encoding.py) instead of n, and these additional keys:
--
-- rated:<key>      the time until which the key is booked, and "\n"; then its parked lists as above, each ending
--                  with `seen`; after the last "\n", its sliding windows, each as "size,period,starts,last "
-- returning:<q>    ZSET of "terms\0key\0spec" for these lists, like `owing`
-- opening:<q>      the same for lists that await a token, by the time when it becomes available
-- booked           ZSET of the keys by the time when all their tokens are replenished, for listings and tidy.lua
--
-- While a parked list is not empty, its tags grow by U in each round and stay far below 2^53. Once they exceed 2^49, a
-- task that higher priorities have overtaken for that long may precede them once.
--
-- L has each key's running count and its parked lists by queue, spec and n. The local k is an entry of L, and `line` is
-- a parked list.

local wake, wakes, L
do

-- wakes: queue name → the number of waiters to wake
L = {}
resets[#resets + 1] = function()
  if next(L) then L = {} end
  wakes = {}
end

function wake(name, n) wakes[name] = (wakes[name] or 0) + n end

-- Parse a limit's terms, given as a number (n alone) or a string. `cost` is the microseconds per token.
local known_terms, remember_terms = new_cache(200)
local function terms(of)
  local known = known_terms(of)
  if known then return known end
  if type(of) == 'number' then return remember_terms(of, {n = of, maximum = of, label = I(of)}) end
  local n, count, per, burst = match(of, '^(%d+),(%d+),(%d+),(%d+)$')
  n, count, per, burst = tonumber(n), tonumber(count), tonumber(per), tonumber(burst)
  if n == 0 then n = nil end
  local period = burst == 0 and per % 1000 == 1 and per - 1 or nil -- marks a sliding window (queue.py)
  if burst == 0 then burst = count end
  local up = (period or per) + count - 1
  local cost = (up - up % count) / count
  return remember_terms(of, {
    n = n, maximum = n or burst, label = of, burst = burst, cost = cost,
    period = period and limits.window.span(count, period),
    legacy_period = period and limits.window.legacy_span(count, period),
  })
end

local function name_of_line(name, spec, n) return name .. '\t' .. I(spec) .. '\t' .. terms(n).label end

local function new_line(key, name, spec, n)
  local of = I(spec) .. ':' .. terms(n).label .. ':'
  local partition, rated = of .. #key .. ':' .. key .. ':', type(n) == 'string'
  local member = rated and n .. '\0' .. key or key .. '\0' .. format('%07.0f', n)
  return {
    key = key, q = name, spec = spec, n = n, parked = 0, owed = 0, v = 0, j = 0, seen = now, last = {},
    set = zset(K2('parked', name, of .. key)), theirs = K2('theirs', name, partition),
    tags = K2('tags', name, partition),
    member = member .. '\0' .. format('%04.0f', spec), rated = rated
  }
end

local function limit(key)
  local k = L[key]
  if not k then
    local got = redis.call('MGET', H .. 'limit:' .. key, H .. 'rated:' .. key)
    local text, rated = got[1], got[2]
    k = {key = key, running = 0, booked = 0, windows = {}, lines = {}, stored = text and true, rated = rated and true}
    if text then
      k.running = tonumber(match(text, '^%d+'))
      for name, spec, n, parked, owed, v, j in gmatch(text, '\n([^\t]+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)') do
        local line = new_line(key, name, tonumber(spec), tonumber(n))
        line.parked, line.owed, line.v, line.j = tonumber(parked), tonumber(owed), tonumber(v), tonumber(j)
        k.lines[name .. '\t' .. spec .. '\t' .. n] = line
      end
    end
    if rated then
      k.booked = tonumber(match(rated, '^%d+'))
      for size, period, starts, last in gmatch(match(rated, '\n([^\n]*)$') or '', '(%d+),(%d+),(%d+),(%d+) ') do
        k.windows[size .. ',' .. period] =
          {size = tonumber(size), period = tonumber(period), starts = tonumber(starts), last = tonumber(last)}
      end
      for name, spec, n, parked, owed, v, j, seen in gmatch(rated, pattern.RATED_LINE) do
        local line = new_line(key, name, tonumber(spec), n)
        line.parked, line.owed, line.v, line.j = tonumber(parked), tonumber(owed), tonumber(v), tonumber(j)
        line.seen = tonumber(seen)
        k.lines[name .. '\t' .. spec .. '\t' .. n] = line
      end
    end
    L[key] = k
  end
  return k
end

-- Return the strings to store for a key and for its rate state. The second is false if there is no rate state.
function limits.texts(k)
  local lines, rated = {I(k.running)}, {I(k.booked)}
  for name, line in pairs(k.lines) do
    local words, list = {name, I(line.parked), I(line.owed), I(line.v), I(line.j)}, line.rated and rated or lines
    if line.rated then words[6] = I(line.seen) end
    list[#list + 1] = concat(words, '\t')
  end
  k.rated_lines = #rated > 1
  local windows = ''
  k.kept_until = k.booked
  for name, w in pairs(k.windows) do
    windows = windows .. name .. ',' .. I(w.starts) .. ',' .. I(w.last) .. ' '
    k.kept_until = max(k.kept_until, w.last + w.period)
  end
  return concat(lines, '\n') .. '\n', (k.rated_lines or k.kept_until > now) and concat(rated, '\n') .. '\n' .. windows
end

-- ── slots and tokens ──

-- Return for how many token intervals the key is booked ahead at this time, rounded up.
local function ahead(k, of, at)
  local up = max(0, k.booked - at) + of.cost - 1
  return (up - up % of.cost) / of.cost
end

-- Return the key's window for these terms, and its name.
local function window_of(k, of)
  local name = I(of.burst) .. ',' .. I(of.period)
  local w = k.windows[name] or k.windows[I(of.burst) .. ',' .. I(of.legacy_period)] or {starts = 0, last = 0}
  return {size = of.burst, period = of.period, starts = w.starts, last = w.last}, name
end

local function tokens_at(k, of, at)
  local tokens = of.burst - ahead(k, of, at)
  if not of.period then return tokens end
  local w = window_of(k, of)
  return min(tokens, at >= w.last and limits.window.tokens(w, at) or 0)
end

-- Return how many tasks with this limit may start. The result may be negative.
local function free(k, n)
  local of = terms(n)
  local slots = of.n and of.n - k.running
  if not of.cost then return slots end
  local tokens = tokens_at(k, of, now)
  return slots and min(slots, tokens) or tokens
end

function limits.free(key, n) return free(limit(key), n) end

-- Return the time of this parked list's next token, or nil if there is none or no slot is free for it.
local function opens_at(k, line)
  local of = terms(line.n)
  local wanted = max(0, tokens_at(k, of, line.seen)) + 1
  if wanted > of.burst or (of.n and k.running >= of.n) then return nil end
  local at = k.booked - (of.burst - wanted) * of.cost
  return of.period and max(at, limits.window.room_at(window_of(k, of), wanted)) or at
end

-- Record in the parked list's queue when its next token becomes available.
local function expect(k, line)
  local at = opens_at(k, line)
  if at then
    zadd(zset(K('opening', line.q)), line.member, at)
    mark_live(queue(line.q))
  else
    zrem(zset(K('opening', line.q)), line.member)
  end
end

-- Mark a key as changed, and notify the queues whose parked lists are owed an unparking.
local function save_limit(k)
  k.dirty = true
  for _, line in pairs(k.lines) do
    if line.rated then expect(k, line) end
    if line.owed > 0 then
      zadd(zset(K(line.rated and 'returning' or 'owing', line.q)), line.member, 0)
      mark_live(queue(line.q))
      wake(line.q, 1)
    end
  end
end

local function nothing_owed(line) zrem(zset(K(line.rated and 'returning' or 'owing', line.q)), line.member) end

-- If a slot is free, allow one more task of this parked list to be unparked.
local function owe(k, line)
  if line and line.owed < terms(line.n).maximum and free(k, line.n) > 0 then line.owed = line.owed + 1 end
end

function limits.start(key, n)
  local k, of = limit(key), terms(n)
  k.running, k.dirty = k.running + 1, true
  if of.cost then k.booked = max(k.booked, now) + of.cost end
  if of.period then
    local own, name = window_of(k, of)
    for other, w in pairs(k.windows) do
      if w.last + w.period <= now and not next(k.lines) then k.windows[other] = nil end
    end
    k.windows[name] = limits.window.add(own, 1, now)
  end
  for _, line in pairs(k.lines) do
    if line.rated then expect(k, line) end
  end
end

function limits.release(key)
  local k = limit(key)
  k.running = k.running - 1
  for _, line in pairs(k.lines) do owe(k, line) end
  save_limit(k)
end

-- Record that a ready task cannot use the free slot that it was counted for, so that another task may.
function limits.missed(q, t)
  local key, n = limit_of(t)
  if not key then return end
  local k = limit(key)
  owe(k, k.lines[name_of_line(q.name, t.spec, n)])
  save_limit(k)
end

-- ── turns ──

local function theirs(line, name) return zset(line.theirs .. name) end
local function tags(line, name) return zset(line.tags .. name) end
local function tag_in(line, m) return zscore(line.set, m) - priority_score(m) end

-- Return the tag for a newly parked task.
local function new_tag(line, name, weight)
  local last = line.last[name] or zlast(tags(line, name))
  if last then
    local _, tag = take_turn(last, last, weight)
    return tag
  end
  line.j = join(line.j, line.v, 0)
  return line.j
end

local function add(q, line, m, s, name, weight)
  if q.aging > 0 then return zadd(line.set, m, s) end
  local tag = new_tag(line, name, weight)
  line.last[name] = tag
  zadd(line.set, m, priority_score(m) + tag)
  zadd(theirs(line, name), m, s)
  zadd(tags(line, name), seq_in(m), tag)
end

-- Remove a task from its parked list and return its tag.
local function remove(q, line, m, name)
  local tag = q.aging > 0 and 0 or tag_in(line, m)
  zrem(line.set, m)
  if q.aging == 0 then
    line.last[name] = nil
    zrem(theirs(line, name), m)
    zrem(tags(line, name), seq_in(m))
  end
  return tag
end

-- Return the next task to unpark. The smallest tag selects a partition, whose first task is returned and swaps tags
-- with the task that had the smallest one.
local function first(q, line)
  local m = zfirst(line.set)
  if q.aging > 0 then return m end
  local name = code(task(id_in(m)))
  local best = zfirst(theirs(line, name))
  if best ~= m then
    local turns, turn, other = tags(line, name), tag_in(line, m), tag_in(line, best)
    zadd(line.set, best, priority_score(best) + turn)
    zadd(line.set, m, priority_score(m) + other)
    zadd(turns, seq_in(best), turn)
    zadd(turns, seq_in(m), other)
  end
  return best
end

local function reorder_line(q, line)
  local members = redis.call('ZRANGE', line.set.key, 0, -1)
  for i = 1, #members do
    local m = members[i]
    local t = task(id_in(m))
    if t and q.aging > 0 then
      zadd(line.set, m, score(q, t))
      zrem(theirs(line, code(t)), m)
      zrem(tags(line, code(t)), seq_in(m))
    elseif t then
      zadd(line.set, m, priority_score(m))
      zadd(theirs(line, code(t)), m, score(q, t))
      zadd(tags(line, code(t)), seq_in(m), 0)
    end
  end
end

-- Sort a queue's parked tasks by its new order, and reset their tags to 0.
function limits.reorder(q)
  local keys = redis.call('ZRANGE', H .. 'limits', 0, -1)
  for i = 1, #keys do
    for _, line in pairs(limit(keys[i]).lines) do
      if line.q == q.name then reorder_line(q, line) end
    end
  end
end

-- ── parking and unparking ──

-- Park a task. m and s are its ready member and score, and name and weight are those of its partition.
function limits.park(q, m, s, key, n, name, weight)
  local spec = spec_in(m)
  local k, at = limit(key), name_of_line(q.name, spec, n)
  local line = k.lines[at] or new_line(key, q.name, spec, n)
  k.lines[at] = line
  line.parked, k.dirty = line.parked + 1, true
  add(q, line, m, s, name, weight)
  if line.rated then expect(k, line) end
end

-- Remove a parked task that returns to its ready list or has finished.
function limits.unpark(q, t)
  local key, n = limit_of(t)
  local k, at = limit(key), name_of_line(q.name, t.spec, n)
  local line = k.lines[at]
  line.v = max(line.v, remove(q, line, ready_member(t), code(t)))
  line.parked = line.parked - 1
  if line.parked == 0 then
    k.lines[at] = nil
    nothing_owed(line)
    if line.rated then zrem(zset(K('opening', line.q)), line.member) end
  end
  save_limit(k)
end

-- Append the queue's parked lists that are owed an unparking, either those with rates or those without.
local function add_owing(q, found, rated)
  local entries, names = walk({zset(K(rated and 'returning' or 'owing', q.name))}, 10, BATCH), nil
  local m, before_these = entries(), #found
  while m do
    local key, n, spec
    if rated then n, key, spec = match(m, pattern.RATED_MEMBER) else key, n, spec = match(m, '^(.*)%z(%d+)%z(%d+)$') end
    local line, i = {key = key, n = rated and n or tonumber(n), spec = tonumber(spec)}, #found + 1
    found[i] = line
    while i > before_these + 1 and found[i - 1].key == key and found[i - 1].n == line.n do -- by name, not by number
      names = names or spec_names(q)
      if not before(names[line.spec], names[found[i - 1].spec]) then break end
      found[i], found[i - 1] = found[i - 1], line
      i = i - 1
    end
    m = entries()
  end
end

-- Return key, n or terms, and spec of each of a queue's parked lists that is owed an unparking, ordered by terms, key,
-- n and handler.
function limits.owing_lines(q)
  local found = {}
  add_owing(q, found, false)
  add_owing(q, found, true)
  return found
end

-- Credit newly available tokens to at most `maximum` parked lists of a queue. Returns the number of lists.
function limits.open(q, maximum)
  local entries, found = walk({zset(K('opening', q.name))}, 1, HALF), {}
  while #found < maximum do
    local m, at = entries()
    if not m or at > now then break end
    found[#found + 1] = m
  end
  for i = 1, #found do
    local n, key, spec = match(found[i], pattern.RATED_MEMBER)
    local k, of = limit(key), terms(n)
    local line = k.lines[name_of_line(q.name, tonumber(spec), n)]
    local gained = max(0, tokens_at(k, of, now)) - max(0, tokens_at(k, of, line.seen))
    line.owed, line.seen = min(of.maximum, line.owed + gained), now
    save_limit(k)
  end
  return #found
end

-- Return the ids of up to k tasks that will probably be unparked from this list, so that they can be read together.
function limits.owed_ids(q, of, k)
  local ids, line = {}, limit(of.key).lines[name_of_line(q.name, of.spec, of.n)]
  k = line and min(k, line.owed) or 0
  local entries = k > 0 and walk({line.set}, k, k)
  for i = 1, k do
    local m = entries()
    if not m then break end
    ids[i] = id_in(m)
  end
  return ids
end

-- Return the ready member of the next task to unpark from this list, or nil if none is owed.
function limits.first_owed(q, of)
  local k = limit(of.key)
  local line = k.lines[name_of_line(q.name, of.spec, of.n)]
  if line then
    line.owed, k.dirty = max(0, min(line.owed, free(k, line.n))), true
    if min(line.owed, line.parked) > 0 then return first(q, line) end
    nothing_owed(line)
  else
    nothing_owed(new_line(of.key, q.name, of.spec, of.n))
  end
end

-- Record that a task was unparked from this list and can start.
function limits.returned(q, of)
  local k = limit(of.key)
  local line = k.lines[name_of_line(q.name, of.spec, of.n)]
  if line then
    line.owed, k.dirty = line.owed - 1, true
  end
end

-- Delete the rate state of some keys whose tokens are all replenished. That state has no TTL, because a full server
-- with a volatile-… policy would evict it and let too many tasks start.
function limits.forget(maximum)
  local spent = redis.call('ZRANGEBYSCORE', H .. 'booked', '-inf', I(now), 'LIMIT', '0', I(maximum))
  if #spent == 0 then return end
  local keys = {}
  for i = 1, #spent do keys[i] = H .. 'rated:' .. spent[i] end
  local texts = redis.call('MGET', unpack(keys))
  for i = 1, #spent do
    if texts[i] and not match(texts[i], '\t') then write('DEL', keys[i]) end -- it has no parked tasks
  end
  write('ZREM', H .. 'booked', unpack(spent))
end

end
