-- Storing limit keys and their parked tasks. key_line.lua has the rule, and _rules/key_line.py defines the terms.
--
-- A queue has one parked list for each key, spec and limit. <terms> is the limit's n, or the string of
-- limit_encoding.py if it has a rate or a budget. A list with such a string is *rated*.
--
-- limit:<key>      "running\n", then "queue\tspec\tn\tparked\towed\tv\tj\n" for each list that is not rated, then "+"
--                  if waiters:<key> is current. Versions up to 1.1 drop the "+" whenever they change the key
--                    owed  0 unless the list is due. Versions up to 1.1 return that many tasks
--                    v, j  the largest tag that has had a turn
-- rated:<key>      the time until which the key is booked, and "\n"; then its rated lists as above, each ending with
--                  "\t0"; after the last "\n", its sliding windows, each as "size,period,starts,last "
-- budget:<key>     its spending and its pause (budget.lua)
-- waiters:<key>    a line for each waiter, grant and clock (WAITER, GRANT and TURNS below)
-- limits           ZSET of the keys that have running or parked tasks
-- booked           ZSET of the keys by the time when their past starts stop counting, for listings and maintain.lua
--
-- parked:<len>:<q>:<spec>:<terms>:<key>
--                  ZSET of a list's tasks (ready members) by turn.
--                  Strict: the score is (9 - priority) * 2^49 + tag.
--                  Aging: the score is dispatch_at, and the next key does not exist
-- theirs:<len>:<q>:<spec>:<terms>:<len of key>:<key>:<code>
--                  ZSET of one lane's tasks, with their ready-list scores
-- lanes:<…>        with the suffix of parked:<…>, in an aging queue with `share`: ZSET of the list's tasks by tag
-- lane:<…>         replaces theirs:<…> in such a queue. Version 1.3 maintains neither of these two sets
--
-- Each queue has two indexes of its lists, with one pair of sorted sets for each kind of list:
-- owing:<q>        ZSET of the due lists that are not rated, by due rank (_rules/due_keys.py), each as "key\0n\0spec"
-- resuming:<q>     ZSET of such lists by the time when they become due
-- returning:<q>    ZSET of the due lists that are rated, by due rank, each as "terms\0key\0spec"
-- opening:<q>      ZSET of such lists by the time when they become due
--
-- While a queue waits for a key, its tags grow by at most one turn in each round and stay far below 2^53. Once they
-- exceed 2^49, a task that higher priorities have overtaken for that long may precede them once.
--
-- @export wake wake_for_task

local line, usage = limits.line, limits.usage
local SPARE_KEYS = 16 -- _rules/due_keys.py
local members_with_token -- the ready members for which this call wakes a waiter
local claimed_keys -- the keys that the current claim has examined
limits.UNTIL_RESUMED = line.UNTIL_RESUMED
limit_states = {}
resets[#resets + 1] = function()
  if next(limit_states) then limit_states = {} end
  wakes, defers_wakes, members_with_token, claimed_keys = {}, false, NONE, NONE
end

local function wake(name, n) wakes[name] = (wakes[name] or 0) + n end

-- Wake one waiter for a ready task, however many ready lists and serving orders it passes through in this call.
local function wake_for_task(queue, member)
  if members_with_token[member] then return end
  if members_with_token == NONE then members_with_token = {} end
  members_with_token[member] = true
  wake(queue.name, 1)
end

-- ── reading and writing a key ──

local LIST = '\n([^\t]+)\t(%d+)\t([%d,]+)\t(%d+)\t(%d+)\t(%d+)'
local WAITER_FIELDS = {
  'queue_weight', 'priority', 'tag', 'seq', 'cost', 'deferred_until', 'demand', 'hold', 'held_until', 'rest_until'
}
local WAITER = '^W(([^\t]+)\t(%d+)\t[%d,]+)\t(%d)(.*)$' -- the list's name, is_stale, and " " before each other field
local GRANT = '^[GD](%d) (%d+) (%d+) (.*)$' -- of the waiter above: priority, cost, expires_at and lane
local TURNS = '^T(%d) (%d+) (%d+) (.*)$' -- priority, clock, service and queue

local function current_terms(key, copy) return key.rules and limits.rules.current(key.rules, key.name, copy) or copy end

-- Return a key's list for this queue, spec and encoded terms. It is in `key.lists` only while it has parked tasks.
local function list_of(key, queue_name, spec, encoded_terms)
  local copy = usage.terms(encoded_terms)
  local name = queue_name .. '\t' .. int_text(spec) .. '\t' .. copy.label
  local list = key.known_lists[name]
  if not list then
    list = {
      name = name, key = key.name, queue = queue_name, spec = spec, copy = copy, terms = current_terms(key, copy),
      is_rated = type(encoded_terms) == 'string', parked = 0, is_due = false, last_tag = 0,
      due_rank = line.UNRANKED, indexed_rank = false, may_have_timer = false
    }
    key.known_lists[name] = list
  end
  return list
end

local function index_of(list, kinds) return zset(queue_key(kinds[list.is_rated and 2 or 1], list.queue)) end

-- Return the member that stands for a list in its queue's indexes.
local function index_member(list)
  list.member = list.member
    or (list.is_rated and list.terms.label .. '\0' .. list.key or list.key .. '\0' .. format('%07.0f', list.copy.n))
      .. '\0' .. format('%04.0f', list.spec)
  return list.member
end

-- Add the waiters, grants and clocks in waiters:<key>.
local function parse_waiters(key, text)
  local waiter
  for entry in gmatch(text, '[^\n]+') do
    local kind = sub(entry, 1, 1)
    if kind == 'W' then
      local name, queue_name, spec, is_stale, numbers = match(entry, WAITER)
      local position = 0
      waiter = {queue = queue_name, spec = tonumber(spec), is_stale = is_stale == '1', grants = {}}
      for number in gmatch(numbers, '%S+') do
        position = position + 1
        waiter[WAITER_FIELDS[position]] = tonumber(number)
      end
      key.waiters[name] = waiter
    elseif kind == 'G' or kind == 'D' then -- an earlier version has also written D
      local priority, cost, expires_at, lane = match(entry, GRANT)
      waiter.grants[#waiter.grants + 1] =
        {lane = lane, priority = tonumber(priority), cost = tonumber(cost), expires_at = tonumber(expires_at)}
    else
      local priority, clock, service, queue_name = match(entry, TURNS)
      key.turns[#key.turns + 1] =
        {queue = queue_name, priority = tonumber(priority), clock = tonumber(clock), service = tonumber(service)}
    end
  end
end

-- Return the value of waiters:<key>.
local function waiters_text(key)
  local entries = {}
  for name, waiter in pairs(key.waiters) do
    local fields = {'W' .. name .. (waiter.is_stale and '\t1' or '\t0')}
    for i = 1, #WAITER_FIELDS do fields[i + 1] = int_text(waiter[WAITER_FIELDS[i]]) end
    entries[#entries + 1] = concat(fields, ' ')
    for _, grant in ipairs(waiter.grants) do
      entries[#entries + 1] = format('G%d %d %d ', grant.priority, grant.cost, grant.expires_at) .. grant.lane
    end
  end
  for _, turns in ipairs(key.turns) do
    entries[#entries + 1] = format('T%d %d %d ', turns.priority, turns.clock, turns.service) .. turns.queue
  end
  return concat(entries, '\n')
end

-- Add the lists in limit:<key> or rated:<key>. If an earlier version has changed the key, they have no waiters.
local function parse_lists(key, text, is_rated)
  for queue_name, spec, terms, parked, owed, last_tag in gmatch(text, LIST) do
    local list = list_of(key, queue_name, tonumber(spec), is_rated and terms or tonumber(terms))
    local waiter = key.waiters[list.name]
    list.parked, list.last_tag, list.is_due = tonumber(parked), tonumber(last_tag), owed ~= '0' or not waiter
    list.indexed_rank = owed ~= '0' and zscore(index_of(list, DUE_INDEXES), index_member(list))
    list.due_rank = waiter and list.indexed_rank or line.UNRANKED
    list.may_have_timer = is_rated or key.has_budget_key or list.terms.rate ~= nil or not waiter
      or list.terms.budget ~= nil or waiter.deferred_until > 0
    key.lists[list.name], key.waiters[list.name] = list, waiter or line.new_waiter(list)
  end
end

-- Return the state of a limit key (key_usage.lua and key_line.lua list its fields).
local function load_key(name)
  local key = limit_states[name]
  if key then return key end
  local limit_text, rated_text, budget_text, waiters, rules = unpack(redis.call('MGET',
    shared_prefix .. 'limit:' .. name, shared_prefix .. 'rated:' .. name, shared_prefix .. 'budget:' .. name,
    shared_prefix .. 'waiters:' .. name, shared_prefix .. 'defined'))
  key = {
    name = name, running = 0, booked = 0, windows = {}, lists = {}, known_lists = {}, waiters = {}, turns = {},
    has_started = {}, left_due = {}, blocked_priority = line.UNKNOWN, has_limit_key = limit_text ~= false,
    has_rated_key = rated_text ~= false, has_budget_key = budget_text ~= false, has_waiters_key = waiters ~= false,
    rules = rules and string.find(rules, '\n', 1, true) and rules, spending = nil, paused_until = nil
  }
  key.spending, key.paused_until = limits.budget.parse(budget_text)
  if limit_text then
    key.running = tonumber(match(limit_text, '^%d+'))
    if waiters and sub(limit_text, -1) == '+' then parse_waiters(key, waiters) end
    parse_lists(key, limit_text, false)
  end
  if rated_text then
    key.booked = tonumber(match(rated_text, '^%d+'))
    for size, period, starts, last in gmatch(match(rated_text, '\n([^\n]*)$') or '', '(%d+),(%d+),(%d+),(%d+) ') do
      key.windows[size .. ',' .. period] =
        {size = tonumber(size), period = tonumber(period), starts = tonumber(starts), last = tonumber(last)}
    end
    parse_lists(key, rated_text, true)
  end
  if waiters then line.prune(key) end
  limit_states[name] = key
  return key
end

-- Return the values of limit:<key> and rated:<key>, whether the latter has lists, and until when its starts count.
local function key_texts(key)
  if key.booked == 0 and not (next(key.lists) or next(key.waiters) or next(key.windows)) then
    return int_text(key.running) .. '\n', nil, false, 0
  end
  local entries, rated_entries, windows, kept_until = {int_text(key.running)}, {int_text(key.booked)}, '', key.booked
  for name, list in pairs(key.lists) do
    local owed = list.is_due and line.expected_turns(key, list) or 0
    local entry = name .. format('\t%d\t%d\t%d\t%d', list.parked, owed, list.last_tag, list.last_tag)
    if list.is_rated then rated_entries[#rated_entries + 1] = entry .. '\t0' else entries[#entries + 1] = entry end
  end
  for name, window in pairs(key.windows) do
    windows = windows .. name .. ',' .. int_text(window.starts) .. ',' .. int_text(window.last) .. ' '
    kept_until = max(kept_until, window.last + window.period)
  end
  return concat(entries, '\n') .. (next(key.waiters) and '\n+' or '\n'), concat(rated_entries, '\n') .. '\n' .. windows,
    #rated_entries > 1, kept_until
end

-- Set one of a key's strings, or delete it if `text` is false.
local function store_text(key, structure, text, exists)
  if text then
    sets[#sets + 1] = shared_prefix .. structure .. key.name
    sets[#sets + 1] = text
  elseif exists then
    write('DEL', shared_prefix .. structure .. key.name)
  end
end

-- Turn the state of a changed key into commands.
function limits.save(key)
  local limit_text, rated_text, has_rated_lists, rated_until = key_texts(key)
  local budget_text, budget_until = limits.budget.text(key.spending, key.paused_until)
  local has_waiters = next(key.waiters) ~= nil
  local is_busy = key.running ~= 0 or has_waiters or key.paused_until > 0
  store_text(key, 'limit:', is_busy and limit_text, key.has_limit_key)
  store_text(key, 'rated:', (has_rated_lists or rated_until > now) and rated_text, key.has_rated_key)
  store_text(key, 'budget:', budget_until > 0 and budget_text, key.has_budget_key)
  store_text(key, 'waiters:', has_waiters and waiters_text(key), key.has_waiters_key)
  if budget_until > 0 or rated_until > now then
    write('ZADD', shared_prefix .. 'booked', int_text(max(budget_until, rated_until)), key.name)
  end
  if is_busy and not key.has_limit_key then write('ZADD', shared_prefix .. 'limits', '0', key.name) end
  if key.has_limit_key and not is_busy then write('ZREM', shared_prefix .. 'limits', key.name) end
end

-- ── the indexes of a queue's lists ──

-- Return the list that a member of one of a queue's indexes refers to, and its key.
local function list_of_member(queue, member, is_rated)
  local name, terms, spec
  if is_rated then
    terms, name, spec = match(member, pattern.RATED_MEMBER)
  else
    name, terms, spec = match(member, '^(.*)%z(%d+)%z(%d+)$')
  end
  local key = load_key(name)
  return list_of(key, queue.name, tonumber(spec), is_rated and terms or tonumber(terms)), key
end

-- Mark a key as changed, update the index entries of its lists, and wake the workers that have something new to do.
local function reindex(key)
  key.dirty = true
  for name, list in pairs(key.known_lists) do
    if list.is_due and list.due_rank ~= list.indexed_rank then
      zadd(index_of(list, DUE_INDEXES), index_member(list), list.due_rank)
    end
    if list.is_due and not list.indexed_rank then
      mark_live(load_queue(list.queue))
      wake(list.queue, 1)
    elseif list.indexed_rank and not list.is_due then
      zrem(index_of(list, DUE_INDEXES), index_member(list))
    end
    local opens_at = key.lists[name] and line.opens_at(key, list)
    if opens_at then
      zadd(index_of(list, TIMER_INDEXES), index_member(list), opens_at)
      mark_live(load_queue(list.queue))
    elseif list.may_have_timer then
      zrem(index_of(list, TIMER_INDEXES), index_member(list))
    end
    list.indexed_rank, list.may_have_timer = list.is_due and list.due_rank, opens_at and true or false
  end
end

-- Return the keys of a queue's first lists that become due by this time, and the number of those lists.
local function keys_with_timers(queue, time, maximum)
  local keys, list_count = {}, 0
  for i = 1, 2 do
    local entries = walk({zset(queue_key(TIMER_INDEXES[i], queue.name))}, 1, HALF)
    while list_count < maximum do
      local member, opens_at = entries()
      if not member or opens_at > time then break end
      local list, key = list_of_member(queue, member, i == 2)
      list.may_have_timer, keys[key.name], list_count = true, key, list_count + 1
    end
  end
  return keys, list_count
end

-- Make up to `maximum` lists of a queue due whose time has come. Returns their number.
function limits.open(queue, maximum)
  local keys, list_count = keys_with_timers(queue, now, maximum)
  for _, key in pairs(keys) do
    line.open_lists(key, queue.name)
    reindex(key)
  end
  return list_count
end

-- After a partition may have stopped, make sure that no budget is saved for its parked tasks.
function limits.recheck_fronts(queue, partition)
  if not queue.limited or partition.aside == 0 then return end
  for _, key in pairs((keys_with_timers(queue, usage.NEVER, line.MAX_PARKED))) do
    line.recheck_fronts(key, queue.name)
    reindex(key)
  end
end

-- Return the keys of a queue that a claim serves, in order, and whether a further key may return a task.
local function due_keys(queue, claim_limit)
  local count, keys, bands, band = min(line.MAX_PARKED, claim_limit + SPARE_KEYS), {}, {}, nil
  local indexes = {zset(queue_key(DUE_INDEXES[1], queue.name)), zset(queue_key(DUE_INDEXES[2], queue.name))}
  if queue.paused and redis.call('ZCARD', indexes[1].key) + redis.call('ZCARD', indexes[2].key) > SPARE_KEYS then
    count = 1
  end
  for member, rank, index in walk(indexes, count, count) do
    local list, key = list_of_member(queue, member, index == indexes[2])
    list.indexed_rank, band = rank, floor(rank / line.BAND_WIDTH)
    if not bands[key] then keys[#keys + 1], bands[key] = key, band end
    if #keys == count then break end
  end
  table.sort(keys, function(first, second)
    if bands[first] ~= bands[second] then return bands[first] < bands[second] end
    return bytes_precede(first.name, second.name)
  end)
  return keys, #keys == count and band < line.LAST_BAND
end

-- ── tasks ──

-- Return the key, the list and the waiting task (key_line.lua) of a task with this ready member and these fields.
local function in_line(queue, member, numbers, texts)
  local key = load_key(texts.limit)
  local list = list_of(key, queue.name, spec_in(member), texts.terms or numbers.slots)
  return key, list, {
    member = member, lane = code_of(numbers, texts), seq = decode_eight(member, 2), tag = 0,
    priority = queue.aging > 0 and 0 or tonumber(priority_in(member)), cost = list.copy.has_cost and numbers.slots or 0
  }
end

local function task_in_line(queue, task) return in_line(queue, ready_member(task), task.numbers, task.texts) end

local function note_claimed(key)
  if claimed_keys == NONE then claimed_keys = {} end
  claimed_keys[key.name] = key
end

-- Return whether the current claim can run the tasks of this queue and spec. claim.lua sets `is_claimed` and `runs`.
local function is_own(queue_name, spec)
  local queue = queues[queue_name]
  return queue ~= nil and queue.is_claimed and (not queue.runs or queue.runs[spec] ~= nil)
end

-- Return whether a task that has become due may enter its ready list.
function limits.admits(queue, task) return line.admits(task_in_line(queue, task)) end

-- Return whether the current claim may start a ready task.
function limits.may_start(queue, member, numbers, texts)
  local key, list, task = in_line(queue, member, numbers, texts)
  note_claimed(key)
  return line.may_start(key, list, task, is_own)
end

function limits.start(queue, member, numbers, texts)
  local key, list, task = in_line(queue, member, numbers, texts)
  line.start(key, list, task)
  key.dirty = true -- finish_claim updates the indexes
end

-- Tell the keys that the claim has examined how many slots its worker has. Returns whether to repeat the claim.
function limits.finish_claim(task_count, free)
  local has_more = false
  for _, key in pairs(claimed_keys) do
    if next(key.waiters) then
      has_more = line.finish_claim(key, is_own, task_count, free) or has_more
      reindex(key)
    end
  end
  return has_more
end

-- Return the cost of a task's limit, or 0.
function limits.estimate_of(task)
  return task.texts.terms and usage.terms(task.texts.terms).has_cost and task.numbers.slots or 0
end

-- Return the current budget of a task's limit, or nil.
function limits.budget_of(task)
  if not task.texts.limit then return nil end
  return current_terms(load_key(task.texts.limit), usage.terms(task.texts.terms or task.numbers.slots)).budget
end

-- Replace the charge of a finished attempt, before its slot is released. `started_ago` may be nil.
function limits.correct(task, cost, claimed_at, started_ago)
  local budget = limits.budget_of(task)
  if not budget then return end
  local started_at = started_ago and max(claimed_at, now - started_ago) or claimed_at
  local spending = load_key(task.texts.limit).spending
  limits.budget.correct(spending, budget, limits.estimate_of(task), cost, claimed_at, started_at)
end

-- Charge the part of a crashed run's cost that exceeds the estimate, before its slot is released.
function limits.charge_lost_run(task, budget, cost)
  limits.budget.charge(load_key(task.texts.limit).spending, budget, max(0, cost - limits.estimate_of(task)), now)
end

-- Return the token of a task whose handler was not called, before its slot is released.
function limits.return_token(task, claimed_at)
  local key = load_key(task.texts.limit)
  local rate = current_terms(key, usage.terms(task.texts.terms or task.numbers.slots)).rate
  if rate then usage.return_token(key, rate, claimed_at) end
end

function limits.release(name)
  local key = load_key(name)
  line.release(key)
  reindex(key)
end

-- Give up the grant that a ready task cannot use, if it has one.
function limits.revoke(queue, task)
  if not task.texts.limit then return end
  local key, list, waiting_task = task_in_line(queue, task)
  if line.revoke(key, list, waiting_task) then reindex(key) end
end

-- ── operators ──

function limits.follow_rules(name, refill_time)
  local key = load_key(name)
  line.follow_rules(key, refill_time)
  for _, list in pairs(key.lists) do list.may_have_timer = true end
  reindex(key)
end

function limits.pause(name, time)
  if time <= now then return end
  local key = load_key(name)
  key.paused_until = max(key.paused_until, time)
  reindex(key)
end

function limits.resume(name)
  local key = load_key(name)
  if key.paused_until == 0 then return end
  line.resume(key)
  reindex(key)
end

-- ── the tasks of a parked list ──

local function list_prefix(list) return int_text(list.spec) .. ':' .. list.terms.label .. ':' end

local function parked_set(list)
  list.set = list.set or zset(object_key('parked', list.queue, list_prefix(list) .. list.key))
  return list.set
end

local function has_lanes(queue) return queue.aging == 0 or queue.share end

local function aging_turns(list) return zset(object_key('lanes', list.queue, list_prefix(list) .. list.key)) end

-- Return a lane's `theirs`, `tags` or `lane`.
local function lane_set(list, kind, lane)
  return zset(object_key(kind, list.queue, list_prefix(list) .. #list.key .. ':' .. list.key .. ':' .. lane))
end

local function set_tag(list, task, tag)
  if queues[list.queue].aging > 0 then return zadd(aging_turns(list), task.member, tag) end
  zadd(parked_set(list), task.member, priority_score(task.member) + tag)
end

-- Return a parked task as a waiting task, with its tag. In a queue without lanes, that is its score.
local function parked_task(queue, list, member)
  local _, _, task = in_line(queue, member, numbers_and_texts(id_in(member)))
  if queue.aging > 0 then
    task.tag = zscore(queue.share and aging_turns(list) or parked_set(list), member) or 0
  else
    task.tag = zscore(parked_set(list), member) - priority_score(member)
  end
  return task
end

local MAX_ADOPTED = 100

-- Add the first tasks of an aging list to their lanes, with the tag 0, if they were parked without lanes.
local function adopt_tasks(list)
  local parked, turns = parked_set(list), aging_turns(list)
  local has_gaps = not turns.is_counted and redis.call('ZCARD', parked.key) ~= redis.call('ZCARD', turns.key)
  turns.is_counted = true
  if not has_gaps and zscore(turns, (zfirst(parked))) then return end
  local entries = walk({parked}, MAX_ADOPTED, MAX_ADOPTED)
  for _ = 1, MAX_ADOPTED do
    local member, score = entries()
    if not member then break end
    if not zscore(turns, member) then
      zadd(turns, member, 0)
      zadd(lane_set(list, 'lane', code_of(numbers_and_texts(id_in(member)))), member, score)
    end
  end
end

-- Return the first member and score of an aging list's `lanes` or `lane`, skipping what version 1.3 has unparked.
local function first_still_parked(list, sorted_set)
  adopt_tasks(list)
  local member, score = zfirst(sorted_set, 2)
  while member and not zscore(parked_set(list), member) do
    zrem(sorted_set, member)
    zrem(aging_turns(list), member)
    member, score = zfirst(sorted_set, MAX_ADOPTED)
  end
  return member, score
end

local function leave_aging_lane(list, member, lane)
  zrem(aging_turns(list), member)
  zrem(lane_set(list, 'lane', lane), member)
end

-- Return the first task of a lane, with its ready-list score, or nil if the lane is empty or the queue has no lanes.
local function first_of_lane(queue, list, lane)
  if list.parked == 0 or not has_lanes(queue) then return nil end
  local member, score
  if queue.aging > 0 then
    member, score = first_still_parked(list, lane_set(list, 'lane', lane))
  else
    member, score = zfirst(lane_set(list, 'theirs', lane), 2)
  end
  local task = member and parked_task(queue, list, member)
  if task then task.score = score end
  return task
end

-- Park a task. `member` and `score` are its entry in the ready list, and `weight` is that of its partition.
function limits.park(queue, member, score, numbers, texts, weight)
  local key, list, task = in_line(queue, member, numbers, texts)
  task.tag, task.score = score, score
  if has_lanes(queue) then
    set_tag(list, task, line.park(key, list, queue.weight, task, weight, first_of_lane(queue, list, task.lane)))
    zadd(lane_set(list, queue.aging > 0 and 'lane' or 'theirs', task.lane), member, score)
  else
    line.park(key, list, queue.weight, task)
  end
  if queue.aging > 0 then zadd(parked_set(list), member, score) end
  reindex(key)
end

-- Remove a parked task that returns to its ready list or has finished.
function limits.unpark(queue, task)
  local key, list, waiting_task = task_in_line(queue, task)
  zrem(parked_set(list), waiting_task.member)
  if queue.aging == 0 then
    zrem(lane_set(list, 'theirs', waiting_task.lane), waiting_task.member)
  else
    leave_aging_lane(list, waiting_task.member, waiting_task.lane)
  end
  line.unpark(key, list)
  reindex(key)
end

-- Return a parked task as its key's line sees it.
function limits.as_parked(queue, task)
  local _, list, waiting_task = task_in_line(queue, task)
  return parked_task(queue, list, waiting_task.member)
end

-- Give the first parked task of a task's lane a tag in the current round, after that task has been removed.
-- `removed` is the result of as_parked, if the task was parked.
function limits.advance_lane(queue, task, weight, removed)
  if not task.texts.limit or not has_lanes(queue) then return end
  local key, list, waiting_task = task_in_line(queue, task)
  local first = first_of_lane(queue, list, waiting_task.lane)
  if not first then return end
  local tag = line.advance_lane(key, list, first, weight, removed)
  if tag ~= first.tag then set_tag(list, first, tag) end
  reindex(key)
end

-- Serve the due lists of a queue at its first keys. After `maximum` tasks, each key returns only one. Returns how many
-- tasks have left the lists, and whether a further key may return a task.
-- `describe(task)` returns the weight of a parked task's partition, whether the task could start, whether the partition
-- has a max_running, and the spec of the partition's first ready task if that task is ahead.
-- `move(task, nil, is_granted)` moves it to its ready list, and `move(task, time)` delays it.
function limits.serve(queue, claim_limit, maximum, describe, move)
  local parked_tasks, moved_count = {set_tag = set_tag}, 0
  function parked_tasks.front(list)
    local has_aging_lanes = queue.aging > 0 and queue.share
    local member = has_aging_lanes and first_still_parked(list, aging_turns(list)) or zfirst(parked_set(list), 2)
    local entry = parked_task(queue, list, member)
    local task = first_of_lane(queue, list, entry.lane) or entry
    local weight, can_start, is_capped, spec_ahead = describe(load_task(id_in(task.member)))
    return {
      tag = entry.tag, seq = entry.seq, entry = entry, task = task, weight = has_lanes(queue) and weight or nil,
      can_start = can_start, is_capped = is_capped, spec_ahead = spec_ahead,
      shares_time = queue.share == 'time'
    }
  end
  function parked_tasks.make_ready(list, front, postponed_until, is_granted)
    move(load_task(id_in(front.task.member)), postponed_until, is_granted)
    return first_of_lane(queue, list, front.task.lane)
  end
  local keys, has_more = due_keys(queue, claim_limit)
  for _, key in ipairs(keys) do
    note_claimed(key)
    if queue.paused then
      line.withdraw_queue(key, queue.name)
    else
      moved_count = moved_count + line.serve(key, queue, is_own, parked_tasks, max(1, maximum - moved_count))
    end
    reindex(key)
  end
  return moved_count, has_more and not queue.paused
end

-- Sort a list's tasks by the queue's new order, and reset their tags to 0.
local function reorder_list(queue, list)
  for _, member in ipairs(redis.call('ZRANGE', parked_set(list).key, 0, -1)) do
    local task = load_task(id_in(member))
    if task then leave_aging_lane(list, member, partition_code(task)) end
    if task and queue.aging > 0 then
      zadd(parked_set(list), member, ready_score(queue, task))
      zrem(lane_set(list, 'theirs', partition_code(task)), member)
    elseif task then
      set_tag(list, {member = member, lane = partition_code(task)}, 0)
      zadd(lane_set(list, 'theirs', partition_code(task)), member, ready_score(queue, task))
    end
  end
end

function limits.reorder(queue)
  for _, name in ipairs(redis.call('ZRANGE', shared_prefix .. 'limits', 0, -1)) do
    for _, list in pairs(load_key(name).lists) do
      if list.queue == queue.name then reorder_list(queue, list) end
    end
  end
end

-- Delete the state of some keys whose tokens, costs and pauses are over. That state has no TTL, because a full server
-- with a volatile-… policy would evict it and let too many tasks start.
function limits.forget(maximum)
  local names =
    redis.call('ZRANGEBYSCORE', shared_prefix .. 'booked', '-inf', int_text(now), 'LIMIT', '0', int_text(maximum))
  if #names == 0 then return end
  for _, name in ipairs(names) do
    local key = load_key(name)
    if not next(key.lists) then
      if key.paused_until <= now then key.paused_until = 0 end
      key.dirty = true -- the commit deletes the state that no longer matters
    end
  end
  write('ZREM', shared_prefix .. 'booked', unpack(names))
end
