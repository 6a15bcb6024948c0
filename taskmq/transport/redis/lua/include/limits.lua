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
-- booked           ZSET of the keys by the time when all their tokens are replenished, for listings and maintain.lua
--
-- A limit with a budget has terms too. budget.lua describes `budget:<key>`, which also holds the key's pause.
--
-- resuming:<q>     ZSET like `owing`, of the lists without terms whose key is paused, by the end of the pause
--
-- While a parked list is not empty, its tags grow by TURN_STEP in each round and stay far below 2^53. Once they exceed
-- 2^49, a task that higher priorities have overtaken for that long may precede them once.
--
-- `limit_states` has each key's running count and its parked lists by queue, spec and n.

local wake, wakes, limit_states
do

-- wakes: queue name → the number of waiters to wake
limits.UNTIL_RESUMED = 2 ^ 52
limit_states = {}
resets[#resets + 1] = function()
  if next(limit_states) then limit_states = {} end
  wakes = {}
end

function wake(name, n) wakes[name] = (wakes[name] or 0) + n end

-- Parse a limit's terms, given as a number (n alone) or a string. `cost` is the microseconds per token.
local cached_terms, remember_terms = new_cache(200)
local function terms(encoded)
  local cached = cached_terms(encoded)
  if cached then return cached end
  if type(encoded) == 'number' then
    return remember_terms(encoded, {n = encoded, maximum = encoded, label = int_text(encoded)})
  end
  local n, count, per, burst, amount, milliseconds = match(encoded, '^(%d+),(%d+),(%d+),(%d+),?(%d*),?(%d*)$')
  local rate, budget_period = count .. per .. burst, milliseconds ~= '' and milliseconds * 1000
  n, count, per, burst = tonumber(n), tonumber(count), tonumber(per), tonumber(burst)
  if n == 0 then n = nil end
  if count == 0 then
    return remember_terms(encoded,
      {n = n, maximum = n or 100, label = encoded, amount = tonumber(amount), budget_period = budget_period})
  end
  local period = burst == 0 and per % 1000 == 1 and per - 1 or nil -- marks a sliding window (queue.py)
  if burst == 0 then burst = count end
  local dividend = (period or per) + count - 1
  local cost = (dividend - dividend % count) / count
  return remember_terms(encoded, {
    n = n, maximum = n or burst, label = encoded, burst = burst, cost = cost,
    rate = rate, count = count, per = per, amount = tonumber(amount), budget_period = budget_period,
    period = period and limits.window.span(count, period),
    legacy_period = period and limits.window.legacy_span(count, period),
  })
end

local function parked_list_name(name, spec, n) return name .. '\t' .. int_text(spec) .. '\t' .. terms(n).label end

local function new_parked_list(key, name, spec, n)
  local list_prefix = int_text(spec) .. ':' .. terms(n).label .. ':'
  local partition, rated = list_prefix .. #key .. ':' .. key .. ':', type(n) == 'string'
  local member = rated and n .. '\0' .. key or key .. '\0' .. format('%07.0f', n)
  return {
    key = key, q = name, spec = spec, n = n, parked = 0, owed = 0, v = 0, j = 0, seen = now, last = {},
    set = zset(object_key('parked', name, list_prefix .. key)), theirs = object_key('theirs', name, partition),
    tags = object_key('tags', name, partition),
    member = member .. '\0' .. format('%04.0f', spec), rated = rated
  }
end

local function limit(key)
  local limit_state = limit_states[key]
  if not limit_state then
    local values = redis.call('MGET', shared_prefix .. 'limit:' .. key, shared_prefix .. 'rated:' .. key,
      shared_prefix .. 'budget:' .. key)
    local text, rated = values[1], values[2]
    limit_state = {
      key = key, running = 0, booked = 0, windows = {}, lines = {}, stored = text and true, rated = rated and true
    }
    limit_state.budgeted = values[3] and true
    limit_state.spending, limit_state.paused_until = limits.budget.parse(values[3])
    if text then
      limit_state.running = tonumber(match(text, '^%d+'))
      for name, spec, n, parked, owed, virtual_time, join_counter in
        gmatch(text, '\n([^\t]+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)\t(%d+)') do
        local parked_list = new_parked_list(key, name, tonumber(spec), tonumber(n))
        parked_list.parked, parked_list.owed, parked_list.v, parked_list.j =
          tonumber(parked), tonumber(owed), tonumber(virtual_time), tonumber(join_counter)
        limit_state.lines[name .. '\t' .. spec .. '\t' .. n] = parked_list
      end
    end
    if rated then
      limit_state.booked = tonumber(match(rated, '^%d+'))
      for size, period, starts, last in gmatch(match(rated, '\n([^\n]*)$') or '', '(%d+),(%d+),(%d+),(%d+) ') do
        limit_state.windows[size .. ',' .. period] =
          {size = tonumber(size), period = tonumber(period), starts = tonumber(starts), last = tonumber(last)}
      end
      for name, spec, n, parked, owed, virtual_time, join_counter, seen in gmatch(rated, pattern.RATED_LINE) do
        local parked_list = new_parked_list(key, name, tonumber(spec), n)
        parked_list.parked, parked_list.owed, parked_list.v, parked_list.j =
          tonumber(parked), tonumber(owed), tonumber(virtual_time), tonumber(join_counter)
        parked_list.seen = tonumber(seen)
        limit_state.lines[name .. '\t' .. spec .. '\t' .. n] = parked_list
      end
    end
    limit_states[key] = limit_state
  end
  return limit_state
end

-- Return the strings to store for a key and for its rate state. The second is false if there is no rate state.
function limits.texts(limit_state)
  local lines, rated = {int_text(limit_state.running)}, {int_text(limit_state.booked)}
  for name, parked_list in pairs(limit_state.lines) do
    local fields, list =
      {name, int_text(parked_list.parked), int_text(parked_list.owed), int_text(parked_list.v),
        int_text(parked_list.j)},
      parked_list.rated and rated or lines
    if parked_list.rated then fields[6] = int_text(parked_list.seen) end
    list[#list + 1] = concat(fields, '\t')
  end
  limit_state.rated_lines = #rated > 1
  local windows = ''
  limit_state.kept_until = limit_state.booked
  for name, window in pairs(limit_state.windows) do
    windows = windows .. name .. ',' .. int_text(window.starts) .. ',' .. int_text(window.last) .. ' '
    limit_state.kept_until = max(limit_state.kept_until, window.last + window.period)
  end
  return concat(lines, '\n') .. '\n',
    (limit_state.rated_lines or limit_state.kept_until > now) and concat(rated, '\n') .. '\n' .. windows
end

-- ── slots and tokens ──

-- Return for how many token intervals the key is booked ahead at this time, rounded up.
local function ahead(limit_state, limit_terms, time)
  local dividend = max(0, limit_state.booked - time) + limit_terms.cost - 1
  return (dividend - dividend % limit_terms.cost) / limit_terms.cost
end

-- Return the key's window for these terms, and its name.
local function window_of(limit_state, limit_terms)
  local name = int_text(limit_terms.burst) .. ',' .. int_text(limit_terms.period)
  local window = limit_state.windows[name]
    or limit_state.windows[int_text(limit_terms.burst) .. ',' .. int_text(limit_terms.legacy_period)]
    or {starts = 0, last = 0}
  return {size = limit_terms.burst, period = limit_terms.period, starts = window.starts, last = window.last}, name
end

local function tokens_at(limit_state, limit_terms, time)
  local tokens = limit_terms.burst - ahead(limit_state, limit_terms, time)
  if not limit_terms.period then return tokens end
  local window = window_of(limit_state, limit_terms)
  return min(tokens, time >= window.last and limits.window.tokens(window, time) or 0)
end

-- Return until when tasks with these terms leave the key's tokens to a list that has waited longer.
local function yields_until(limit_state, limit_terms)
  if limit_terms.amount then return 0 end
  local own_seen, time = nil, 0
  for _, parked_list in pairs(limit_state.lines) do
    local other = terms(parked_list.n)
    if other.rate == limit_terms.rate and not other.amount then
      own_seen = min(own_seen or math.huge, parked_list.seen)
    end
  end
  for _, parked_list in pairs(limit_state.lines) do
    local other = terms(parked_list.n)
    if other.per == limit_terms.per and not other.amount and other.count < limit_terms.count
      and parked_list.seen < (own_seen or now)
    then
      time = max(time, limit_state.booked - (other.burst - 1) * other.cost)
    end
  end
  return time
end

local function free_unless_paused(limit_state, n)
  local limit_terms = terms(n)
  local slots = limit_terms.n and limit_terms.n - limit_state.running
  if not limit_terms.cost then return slots or limit_terms.maximum end
  if yields_until(limit_state, limit_terms) > now then return 0 end
  local tokens = tokens_at(limit_state, limit_terms, now)
  return slots and min(slots, tokens) or tokens
end

-- Return how many tasks with this limit may start, whatever their costs. The result may be negative.
local function free(limit_state, n)
  return limit_state.paused_until > now and 0 or free_unless_paused(limit_state, n)
end

-- Return a demand on the budget in these terms (budget.lua), or nil if they have none.
local function new_need(name, spec, n, cost, priority)
  local limit_terms = terms(n)
  return limit_terms.amount and {
    owner = parked_list_name(name, spec, n), amount = limit_terms.amount, period = limit_terms.budget_period,
    cost = cost or 0, priority = priority
  }
end

-- Return the state of a task's key, its n or terms, and its need. The task is given by its ready member and fields.
local function demand(queue, member, numbers, texts)
  local n, priority = texts.terms or numbers.slots, queue.aging > 0 and 0 or tonumber(priority_in(member))
  return limit(texts.limit), n, new_need(queue.name, spec_in(member), n, numbers.slots, priority)
end

local function demand_of(queue, task) return demand(queue, ready_member(task), task.numbers, task.texts) end

function limits.admits(queue, member, numbers, texts)
  local limit_state, n, need = demand(queue, member, numbers, texts)
  return free(limit_state, n) > 0 and (not need or limits.budget.fits(limit_state.spending, need))
end

-- Return when the first token comes that was not there at `seen`, or nil if none was missing.
local function next_token_at(limit_state, limit_terms, seen)
  local token_count = max(0, tokens_at(limit_state, limit_terms, seen)) + 1
  if token_count > limit_terms.burst then return nil end
  local time = limit_state.booked - (limit_terms.burst - token_count) * limit_terms.cost
  return limit_terms.period and max(time, limits.window.room_at(window_of(limit_state, limit_terms), token_count))
    or time
end

-- Return when this parked list may next return a task, or nil if it waits for an event and not for a time.
local function opens_at(limit_state, parked_list)
  local limit_terms, paused_until = terms(parked_list.n), limit_state.paused_until
  if paused_until > 0 then return paused_until ~= limits.UNTIL_RESUMED and paused_until or nil end
  if limit_terms.n and limit_state.running >= limit_terms.n then return nil end
  local need = new_need(parked_list.q, parked_list.spec, parked_list.n)
  if need then
    local lacks_token = limit_terms.cost and tokens_at(limit_state, limit_terms, now) <= 0
    return max(lacks_token and next_token_at(limit_state, limit_terms, now) or 0,
      limits.budget.opens_at(limit_state.spending, need))
  end
  local time = limit_terms.cost and next_token_at(limit_state, limit_terms, parked_list.seen)
  return time and max(time, yields_until(limit_state, limit_terms))
end

local function timers(parked_list)
  return zset(queue_key(parked_list.rated and 'opening' or 'resuming', parked_list.q))
end

-- Mark a key as changed, and record in the queue of each of its parked lists when the list opens.
local function expect(limit_state)
  limit_state.dirty = true
  for _, parked_list in pairs(limit_state.lines) do
    if parked_list.rated or limit_state.budgeted then
      local time = opens_at(limit_state, parked_list)
      if time then
        zadd(timers(parked_list), parked_list.member, time)
        mark_live(load_queue(parked_list.q))
      else
        zrem(timers(parked_list), parked_list.member)
      end
    end
  end
end

-- Mark a key as changed, and notify the queues whose parked lists are owed an unparking.
local function save_limit(limit_state)
  expect(limit_state)
  for _, parked_list in pairs(limit_state.lines) do
    if parked_list.owed > 0 then
      zadd(zset(queue_key(parked_list.rated and 'returning' or 'owing', parked_list.q)), parked_list.member, 0)
      mark_live(load_queue(parked_list.q))
      wake(parked_list.q, 1)
    end
  end
end

local function nothing_owed(parked_list)
  zrem(zset(queue_key(parked_list.rated and 'returning' or 'owing', parked_list.q)), parked_list.member)
end

-- If a slot is free, allow one more task of this parked list to be unparked, or with a budget all that fit.
local function owe(limit_state, parked_list)
  if not parked_list then return end
  local limit_terms = terms(parked_list.n)
  if limit_terms.amount then
    if (opens_at(limit_state, parked_list) or math.huge) <= now then parked_list.owed = limit_terms.maximum end
  elseif parked_list.owed < limit_terms.maximum and free_unless_paused(limit_state, parked_list.n) > 0 then
    parked_list.owed = parked_list.owed + 1
  end
end

function limits.block(queue, member, numbers, texts)
  local limit_state, _, need = demand(queue, member, numbers, texts)
  if not need then return end
  limits.budget.block(limit_state.spending, need)
  expect(limit_state)
end

function limits.start(queue, member, numbers, texts)
  local limit_state, n, need = demand(queue, member, numbers, texts)
  local limit_terms = terms(n)
  limit_state.running = limit_state.running + 1
  if limit_terms.cost then limit_state.booked = max(limit_state.booked, now) + limit_terms.cost end
  if limit_terms.period then
    local current_window, name = window_of(limit_state, limit_terms)
    for other, window in pairs(limit_state.windows) do
      if window.last + window.period <= now and not next(limit_state.lines) then limit_state.windows[other] = nil end
    end
    limit_state.windows[name] = limits.window.add(current_window, 1, now)
  end
  if need then limits.budget.start(limit_state.spending, need) end
  expect(limit_state)
end

-- Replace the charge of a finished attempt, before its slot is released. `cost` and `started_ago` may be nil.
function limits.correct(task, cost, claimed_at, started_ago)
  local limit_state, _, need = demand_of(load_queue(task.texts.queue), task)
  if not need then return end
  local started_at = started_ago and max(claimed_at, now - started_ago) or claimed_at
  limits.budget.correct(limit_state.spending, need, cost or need.cost, claimed_at, started_at)
end

function limits.release(key)
  local limit_state = limit(key)
  limit_state.running = limit_state.running - 1
  for _, parked_list in pairs(limit_state.lines) do owe(limit_state, parked_list) end
  save_limit(limit_state)
end

-- Record that a ready task cannot use the free slot that it was counted for, so that another task may.
function limits.missed(queue, task)
  if not task.texts.limit then return end
  local limit_state, n, need = demand_of(queue, task)
  if need then limits.budget.cancel(limit_state.spending, need.owner) end
  owe(limit_state, limit_state.lines[parked_list_name(queue.name, task.spec, n)])
  save_limit(limit_state)
end

-- ── pauses ──

function limits.pause(key, time)
  if time <= now then return end
  local limit_state = limit(key)
  limit_state.paused_until, limit_state.budgeted = max(limit_state.paused_until, time), true
  expect(limit_state)
end

function limits.resume(key)
  local limit_state = limit(key)
  if limit_state.paused_until == 0 then return end
  limit_state.paused_until = 0
  for _, parked_list in pairs(limit_state.lines) do
    local limit_terms = terms(parked_list.n)
    if not limit_terms.amount then parked_list.owed = limit_terms.maximum end
    owe(limit_state, parked_list)
  end
  save_limit(limit_state)
end

-- ── turns ──

local function partition_tasks(parked_list, name) return zset(parked_list.theirs .. name) end
local function tags(parked_list, name) return zset(parked_list.tags .. name) end
local function tag_in(parked_list, member) return zscore(parked_list.set, member) - priority_score(member) end

-- Return the tag for a newly parked task.
local function new_tag(parked_list, name, weight)
  local last = parked_list.last[name] or zlast(tags(parked_list, name))
  if last then return last + floor(Clocks.TURN_STEP / weight + 0.5) end
  parked_list.j = max(parked_list.j + 1, parked_list.v)
  return parked_list.j
end

local function add(queue, parked_list, member, score, name, weight)
  if queue.aging > 0 then return zadd(parked_list.set, member, score) end
  local tag = new_tag(parked_list, name, weight)
  parked_list.last[name] = tag
  zadd(parked_list.set, member, priority_score(member) + tag)
  zadd(partition_tasks(parked_list, name), member, score)
  zadd(tags(parked_list, name), seq_in(member), tag)
end

-- Remove a task from its parked list and return its tag.
local function remove(queue, parked_list, member, name)
  local tag = queue.aging > 0 and 0 or tag_in(parked_list, member)
  zrem(parked_list.set, member)
  if queue.aging == 0 then
    parked_list.last[name] = nil
    zrem(partition_tasks(parked_list, name), member)
    zrem(tags(parked_list, name), seq_in(member))
  end
  return tag
end

-- Return the next task to unpark. The smallest tag selects a partition, whose first task is returned and swaps tags
-- with the task that had the smallest one.
local function first(queue, parked_list)
  local member = zfirst(parked_list.set)
  if queue.aging > 0 then return member end
  local name = partition_code(load_task(id_in(member)))
  local best = zfirst(partition_tasks(parked_list, name))
  if best ~= member then
    local turns, turn, other = tags(parked_list, name), tag_in(parked_list, member), tag_in(parked_list, best)
    zadd(parked_list.set, best, priority_score(best) + turn)
    zadd(parked_list.set, member, priority_score(member) + other)
    zadd(turns, seq_in(best), turn)
    zadd(turns, seq_in(member), other)
  end
  return best
end

local function reorder_line(queue, parked_list)
  local members = redis.call('ZRANGE', parked_list.set.key, 0, -1)
  for i = 1, #members do
    local member = members[i]
    local task = load_task(id_in(member))
    if task and queue.aging > 0 then
      zadd(parked_list.set, member, ready_score(queue, task))
      zrem(partition_tasks(parked_list, partition_code(task)), member)
      zrem(tags(parked_list, partition_code(task)), seq_in(member))
    elseif task then
      zadd(parked_list.set, member, priority_score(member))
      zadd(partition_tasks(parked_list, partition_code(task)), member, ready_score(queue, task))
      zadd(tags(parked_list, partition_code(task)), seq_in(member), 0)
    end
  end
end

-- Sort a queue's parked tasks by its new order, and reset their tags to 0.
function limits.reorder(queue)
  local keys = redis.call('ZRANGE', shared_prefix .. 'limits', 0, -1)
  for i = 1, #keys do
    for _, parked_list in pairs(limit(keys[i]).lines) do
      if parked_list.q == queue.name then reorder_line(queue, parked_list) end
    end
  end
end

-- ── parking and unparking ──

-- Park a task. `member` and `score` are its entry in the ready list, and name and weight are those of its partition.
function limits.park(queue, member, score, numbers, texts, name, weight)
  local limit_state, n, need = demand(queue, member, numbers, texts)
  if limit_state.paused_until <= now and not next(limit_state.lines) then limit_state.paused_until = 0 end
  if need then limits.budget.reserve(limit_state.spending, need).is_stale = true end
  local list_name = parked_list_name(queue.name, spec_in(member), n)
  local parked_list = limit_state.lines[list_name] or new_parked_list(texts.limit, queue.name, spec_in(member), n)
  limit_state.lines[list_name] = parked_list
  parked_list.parked = parked_list.parked + 1
  add(queue, parked_list, member, score, name, weight)
  expect(limit_state)
end

-- Remove a parked task that returns to its ready list or has finished.
function limits.unpark(queue, task)
  local key, n = limit_of(task)
  local limit_state, list_name = limit(key), parked_list_name(queue.name, task.spec, n)
  local parked_list = limit_state.lines[list_name]
  parked_list.v = max(parked_list.v, remove(queue, parked_list, ready_member(task), partition_code(task)))
  parked_list.parked = parked_list.parked - 1
  if parked_list.parked == 0 then
    limit_state.lines[list_name] = nil
    nothing_owed(parked_list)
    if parked_list.rated or limit_state.budgeted then zrem(timers(parked_list), parked_list.member) end
  end
  local reservation = limits.budget.reservation(limit_state.spending, list_name)
  if reservation and reservation.granted == 0 then
    reservation.is_stale = true
    if parked_list.parked == 0 then limits.budget.cancel(limit_state.spending, list_name) end
  end
  save_limit(limit_state)
end

-- Append the queue's parked lists that are owed an unparking, either those with rates or those without.
local function add_owing(queue, parked_lists, rated)
  local entries, names = walk({zset(queue_key(rated and 'returning' or 'owing', queue.name))}, 10, BATCH), nil
  local member, initial_count = entries(), #parked_lists
  while member do
    local key, n, spec
    if rated then
      n, key, spec = match(member, pattern.RATED_MEMBER)
    else
      key, n, spec = match(member, '^(.*)%z(%d+)%z(%d+)$')
    end
    local parked_list, i = {key = key, n = rated and n or tonumber(n), spec = tonumber(spec)}, #parked_lists + 1
    parked_lists[i] = parked_list
    -- by name, not by number
    while i > initial_count + 1 and parked_lists[i - 1].key == key and parked_lists[i - 1].n == parked_list.n do
      names = names or spec_names(queue)
      if not bytes_precede(names[parked_list.spec], names[parked_lists[i - 1].spec]) then break end
      parked_lists[i], parked_lists[i - 1] = parked_lists[i - 1], parked_list
      i = i - 1
    end
    member = entries()
  end
end

-- Return key, n or terms, and spec of each of a queue's parked lists that is owed an unparking, ordered by terms, key,
-- n and handler.
function limits.owing_lines(queue)
  local parked_lists = {}
  add_owing(queue, parked_lists, false)
  add_owing(queue, parked_lists, true)
  return parked_lists
end

local function due_timers(queue, kind, maximum)
  local entries, members = walk({zset(queue_key(kind, queue.name))}, 1, HALF), {}
  while #members < maximum do
    local member, due_at = entries()
    if not member or due_at > now then break end
    members[#members + 1] = member
  end
  return members
end

-- Owe returns to at most `maximum` parked lists of a queue whose time has come. Returns the number of lists.
function limits.open(queue, maximum)
  local resuming = due_timers(queue, 'resuming', maximum)
  local opening = due_timers(queue, 'opening', maximum - #resuming)
  for i = 1, #resuming do
    zrem(zset(queue_key('resuming', queue.name)), resuming[i]) -- an older worker may have emptied the list
    limits.resume(match(resuming[i], '^(.*)%z%d+%z%d+$'))
  end
  for i = 1, #opening do
    local n, key, spec = match(opening[i], pattern.RATED_MEMBER)
    local limit_state, limit_terms = limit(key), terms(n)
    local parked_list = limit_state.lines[parked_list_name(queue.name, tonumber(spec), n)]
    if limit_state.paused_until <= now then limits.resume(key) end
    if limit_terms.amount then
      owe(limit_state, parked_list)
    else
      local gained =
        max(0, tokens_at(limit_state, limit_terms, now)) - max(0, tokens_at(limit_state, limit_terms, parked_list.seen))
      parked_list.owed, parked_list.seen = min(limit_terms.maximum, parked_list.owed + gained), now
    end
    save_limit(limit_state)
  end
  return #resuming + #opening
end

-- Return the ids of up to `maximum` tasks that will probably be unparked from this list, so that they can be read
-- together.
function limits.owed_ids(queue, list_id, maximum)
  local ids, parked_list = {}, limit(list_id.key).lines[parked_list_name(queue.name, list_id.spec, list_id.n)]
  maximum = parked_list and min(maximum, parked_list.owed) or 0
  local entries = maximum > 0 and walk({parked_list.set}, maximum, maximum)
  for i = 1, maximum do
    local member = entries()
    if not member then break end
    ids[i] = id_in(member)
  end
  return ids
end

-- Return the ready member of the next task to unpark from this list, or nil if none is owed.
function limits.next_to_return(queue, list_id)
  local limit_state = limit(list_id.key)
  local parked_list = limit_state.lines[parked_list_name(queue.name, list_id.spec, list_id.n)]
  if parked_list then
    parked_list.owed, limit_state.dirty = max(0, min(parked_list.owed, free(limit_state, parked_list.n))), true
    if min(parked_list.owed, parked_list.parked) > 0 then return first(queue, parked_list) end
    nothing_owed(parked_list)
  else
    nothing_owed(new_parked_list(list_id.key, queue.name, list_id.spec, list_id.n))
  end
end

-- Return whether the cost of a parked list's next task fits or its queue is paused. If not, it is owed nothing more.
function limits.grant(queue, task)
  local limit_state, _, need = demand_of(queue, task)
  if not need or queue.paused or limits.budget.grant(limit_state.spending, need) then return true end
  limit_state.lines[need.owner].owed = 0
  nothing_owed(limit_state.lines[need.owner])
  expect(limit_state)
  return false
end

-- Record that a task was unparked. If it cannot start, its list stays owed a return.
function limits.returned(queue, task, can_start)
  local limit_state, n, need = demand_of(queue, task)
  local parked_list = limit_state.lines[parked_list_name(queue.name, task.spec, n)]
  if need and queue.paused then can_start = false end -- see policy/budget.py
  if can_start and parked_list then parked_list.owed = parked_list.owed - 1 end
  if need and not can_start then
    limits.budget.revoke(limit_state.spending, need)
    expect(limit_state)
  end
end

-- Delete the state of some keys whose tokens, costs and pauses are over. That state has no TTL, because a full server
-- with a volatile-… policy would evict it and let too many tasks start.
function limits.forget(maximum)
  local spent =
    redis.call('ZRANGEBYSCORE', shared_prefix .. 'booked', '-inf', int_text(now), 'LIMIT', '0', int_text(maximum))
  if #spent == 0 then return end
  for i = 1, #spent do
    local limit_state = limit(spent[i])
    if not next(limit_state.lines) then
      if limit_state.paused_until <= now then limit_state.paused_until = 0 end
      limit_state.dirty = true -- the commit deletes the state that no longer matters
    end
  end
  write('ZREM', shared_prefix .. 'booked', unpack(spent))
end

end
