-- Which of the tasks that wait for a limit key goes next. Port of _rules/key_line.py, which explains the rule and has
-- the same names. Nothing here reads or writes Redis; limits.lua does.
--
-- In addition to its usage (key_usage.lua), a key has these fields:
--   paused_until  0 unless it is paused, or its lists have not been resumed since the pause ended
--   lists         its parked lists by name, each with name, queue, spec, terms, parked, is_due, due_rank and last_tag.
--                 `terms` is the current limit (limit_rules.lua)
--   waiters       the Waiter of each list that has parked tasks or grants, by the same name
--   turns         the clock and the service of each queue at each priority
--   has_started, blocked_priority, left_due   the state of the current claim
-- An argument `list` may also describe a list that has no parked tasks. A `task` has lane, seq, priority, cost and tag.

limits.line = {
  MAX_PARKED = 100, UNTIL_RESUMED = 2 ^ 52,
  BAND_WIDTH = 2 ^ 48, LAST_BAND = 10, UNRANKED = 0, -- _rules/due_keys.py
  UNKNOWN = -1 -- the priority of a front that has not been read, and the demand of a queue that has not claimed yet
}
local line, usage = limits.line, limits.usage
local NOW, NEVER, UNKNOWN, MAX_PARKED = usage.NOW, usage.NEVER, line.UNKNOWN, line.MAX_PARKED
local FIRST_HOLD, MAX_HOLD = 1000000, 64000000 -- for how many microseconds room is left for another queue
local REST_FACTOR = 3 -- after room was left for it, a busy queue rests this many times as long
local GRANT_LIFETIME, MAX_GRANTS = 60000000, 2 * MAX_PARKED
local POSTPONEMENT = 30000000 -- how long a task that costs more than its whole budget stays out of its list
local FRONT_TAG = 0 -- the tag of a task that has had its turn and has lost the room to another task
local MAX_ROUNDS_AHEAD = 2 ^ 22 -- keeps tags within the range of a score
local ALL = 1000000 -- more tasks than any claim takes

-- ── waiters ──

function line.new_waiter(list)
  return {
    queue = list.queue, spec = list.spec, queue_weight = 1, priority = UNKNOWN, tag = 0, seq = 0, cost = 0,
    is_stale = true, deferred_until = 0, demand = UNKNOWN, hold = FIRST_HOLD, held_until = 0, rest_until = 0,
    grants = {}
  }
end

-- Return whether one front or task has its turn before another of the same queue.
local function ranks_before(first, second)
  if first.priority ~= second.priority then return first.priority > second.priority end
  if first.tag ~= second.tag then return first.tag < second.tag end
  return first.seq < second.seq
end

-- Return for how many of a list's tasks the claims of other workers leave room.
local function demand_now(waiter)
  if waiter.held_until > 0 and waiter.held_until <= now then return 0 end
  return waiter.demand == UNKNOWN and MAX_PARKED or waiter.demand
end

-- Return up to `maximum` grants that reserve room against a task of this priority.
local function active_grants(waiter, priority, maximum)
  if not waiter.grants[1] then return NONE end
  local grants = {}
  for _, grant in ipairs(waiter.grants) do
    if #grants < maximum and grant.priority >= priority and grant.expires_at > now then grants[#grants + 1] = grant end
  end
  return grants
end

-- Return the position of the oldest grant that this task may use, or nil.
local function grant_position(waiter, task)
  for i, grant in ipairs(waiter and waiter.grants or NONE) do
    if grant.lane == task.lane and grant.priority == task.priority then return i end
  end
end

-- Remove the oldest grant that a task may use. Returns whether there was one.
local function take_grant(key, waiter, task)
  local position = grant_position(waiter, task)
  if not position then return false end
  table.remove(waiter.grants, position)
  if next(key.left_due) then key.left_due = {} end
  return true
end

-- Record that no more room is being left for a list, and begin its rest.
local function end_hold(waiter, next_hold)
  if waiter.held_until > 0 then
    local held_time = waiter.hold - max(0, waiter.held_until - now)
    waiter.rest_until = max(waiter.rest_until, now + REST_FACTOR * held_time)
  end
  waiter.held_until, waiter.hold = 0, min(next_hold, MAX_HOLD)
end

-- Drop the waiters that have neither tasks nor active grants, and the turns of their queues.
function line.prune(key)
  local queues_with_waiters = {}
  for name, waiter in pairs(key.waiters) do
    if key.lists[name] or active_grants(waiter, 0, 1)[1] then
      queues_with_waiters[waiter.queue] = true
    else
      key.waiters[name] = nil
    end
  end
  for i = #key.turns, 1, -1 do
    if not queues_with_waiters[key.turns[i].queue] then table.remove(key.turns, i) end
  end
end

-- Return when a list becomes due, or nil if it is due already or waits for an event.
function line.opens_at(key, list)
  if key.paused_until > 0 then return key.paused_until ~= line.UNTIL_RESUMED and key.paused_until or nil end
  if list.is_due then return nil end
  local waiter = key.waiters[list.name]
  local time = waiter.deferred_until > 0 and waiter.deferred_until or usage.room_at(key, list.terms, 1, waiter.cost)
  return time ~= NEVER and max(time, 1) or nil
end

-- Return how many tasks a list will probably return when it is served, but at least 1.
function line.expected_turns(key, list)
  return max(1, usage.estimate_starts(key, list.terms, key.waiters[list.name].cost, min(list.parked, MAX_PARKED)))
end

-- Return the rank at the end of a band, by default that of a list's front. An unread front may have any priority.
local function rank_now(key, list, band)
  local priority = key.waiters[list.name].priority
  return (band or priority == UNKNOWN and 0 or 9 - priority) * line.BAND_WIDTH + floor(now / 1000)
end

-- Make a list due. A list that is already due keeps its rank, unless its band has improved.
local function make_due(key, list)
  local rank = rank_now(key, list)
  list.is_due, list.due_rank = true, list.is_due and min(rank, list.due_rank) or rank
end

-- Move the lists of a queue that stay due behind the lists of other keys.
local function renew_ranks(key, queue_name)
  for name, list in pairs(key.lists) do
    if list.is_due and list.queue == queue_name then
      list.due_rank = rank_now(key, list, key.left_due[name] and line.LAST_BAND)
    end
  end
end

-- ── turns ──

local function top_service(key, priority)
  local top = 0
  for _, turns in ipairs(key.turns) do
    if turns.priority == priority then top = max(top, turns.service) end
  end
  return top
end

local function find_turns(key, queue_name, priority)
  for _, turns in ipairs(key.turns) do
    if turns.priority == priority and turns.queue == queue_name then return turns end
  end
end

-- Return the turns of a queue. One that begins to wait starts level with the queue that has had the most.
local function turns_of(key, queue_name, priority)
  local turns = find_turns(key, queue_name, priority)
  if turns then return turns end
  turns = {queue = queue_name, priority = priority, clock = 0, service = top_service(key, priority)}
  for _, list in pairs(key.lists) do
    if list.queue == queue_name then turns.clock = max(turns.clock, list.last_tag) end
  end
  key.turns[#key.turns + 1] = turns
  return turns
end

-- Return the virtual time of a turn. A task that costs the key's largest budget takes a whole turn.
local function turn_length(key, terms, cost, weight)
  if not terms.budget then return max(1, floor(Clocks.TURN_STEP / weight + 0.5)) end
  local largest_budget = terms.budget.amount
  for _, list in pairs(key.lists) do
    if list.terms.budget then largest_budget = max(largest_budget, list.terms.budget.amount) end
  end
  return max(1, floor(Clocks.TURN_STEP * min(cost, largest_budget) / largest_budget / weight + 0.5))
end

-- Return the tag of a task that has become the first of its lane.
local function stamp(key, list, task, weight)
  local turns = turns_of(key, list.queue, task.priority)
  turns.clock = turns.clock + 1
  return turns.clock + turn_length(key, list.terms, task.cost, weight)
end

-- Return a tag that the clock reaches only after all tasks of the list have had their turns.
local function distant_tag(key, list, priority)
  return turns_of(key, list.queue, priority).clock + min(list.parked + 2, MAX_ROUNDS_AHEAD) * Clocks.TURN_STEP
end

-- Return a queue's service, which is at most as many tasks behind the leader as fit into the key together.
local function service(key, list, priority)
  local terms, top, turns = list.terms, top_service(key, priority), find_turns(key, list.queue, priority)
  local catch_up = terms.budget and turn_length(key, terms, terms.budget.amount, 1)
    or Clocks.TURN_STEP * (terms.rate and terms.rate.burst or terms.n)
  return max(turns and turns.service or top, top - catch_up)
end

-- Return a queue's service including the grants of this list, and the length of the front's turn.
local function next_service(key, list)
  local waiter = key.waiters[list.name]
  local total = service(key, list, waiter.priority)
  for _, grant in ipairs(active_grants(waiter, 0, ALL)) do
    if grant.priority == waiter.priority then
      total = total + turn_length(key, list.terms, grant.cost, waiter.queue_weight)
    end
  end
  return total, turn_length(key, list.terms, waiter.cost, waiter.queue_weight)
end

-- ── leaving room ──

-- Return for how many tasks another list may reserve room against this one, or nil if it is ignored.
local function demand_against(list, name, waiter, is_own)
  if name == list.name or (is_own(waiter.queue, waiter.spec) and is_own(list.queue, list.spec)) then return ALL end
  return waiter.queue ~= list.queue and demand_now(waiter) or nil
end

-- Return when another list's front fits, or NEVER if it waits for something that these terms do not use.
local function competitor_fits_at(key, other_terms, cost, terms)
  local tokens_at, budget_at = usage.tokens_at(key, other_terms, 1), usage.budget_at(key, other_terms, cost)
  if (tokens_at ~= NOW and not terms.rate) or (budget_at ~= NOW and not terms.budget) then return NEVER end
  return max(tokens_at, budget_at)
end

-- Return how many turns another list has before the front of this one.
local function turns_ahead(key, other_list, list)
  local other, waiter = key.waiters[other_list.name], key.waiters[list.name]
  if other.priority > waiter.priority then return ALL end
  if other.queue == waiter.queue then return ranks_before(other, waiter) and 1 or 0 end
  local other_service, other_length = next_service(key, other_list)
  local own_service, own_length = next_service(key, list)
  local loses_ties = bytes_precede(waiter.queue, other.queue) and 1 or 0
  return floor((own_service + own_length - other_service - loses_ties) / other_length)
end

-- Return the room that the `front` of a list must leave for others, or with nil that of a new task.
local function reserved_room(key, list, priority, cost, is_own, front)
  local reserved =
    {task_count = 1, cost = cost, free_slots = ALL, blocked_until = NOW, expires_at = NEVER, waiters = {}}
  -- The lists of a queue that have the same priority share its turns, and the first of them represents all.
  local first_lists, parked_counts = {}, {}
  for name, waiter in pairs(key.waiters) do
    local demand, other = demand_against(list, name, waiter, is_own) or 0, key.lists[name]
    local grants = active_grants(waiter, priority, demand)
    for _, grant in ipairs(grants) do reserved.cost = reserved.cost + grant.cost end
    if grants[1] then
      reserved.task_count, reserved.waiters[name] = reserved.task_count + #grants, waiter
      reserved.expires_at = min(reserved.expires_at, grants[1].expires_at)
    end
    if other and waiter ~= front and waiter.priority >= priority then
      local slots = other.terms.n and other.terms.n - key.running or ALL
      local max_count, group = min(demand, slots) - #grants, waiter.priority .. " " .. waiter.queue
      local fits_at = demand > #grants and competitor_fits_at(key, other.terms, waiter.cost, list.terms) or NEVER
      local first = first_lists[group]
      if fits_at ~= NEVER and waiter.priority > priority then
        reserved.free_slots = min(reserved.free_slots, slots)
        if slots <= #grants then reserved.waiters[name] = waiter end
      end
      if fits_at ~= NEVER and max_count > 0 then
        parked_counts[group] = (parked_counts[group] or 0) + other.parked
        if not first or ranks_before(waiter, first.waiter) then
          first_lists[group] = {list = other, waiter = waiter, max_count = max_count, fits_at = fits_at}
        end
      end
    end
  end
  for group, first in pairs(first_lists) do
    local turn_count = min(first.max_count, parked_counts[group], front and turns_ahead(key, first.list, list) or ALL)
    if turn_count > 0 then
      reserved.blocked_until, reserved.waiters[first.list.name] =
        max(reserved.blocked_until, first.fits_at), first.waiter
      reserved.task_count = reserved.task_count + turn_count
      reserved.cost = reserved.cost + turn_count * first.waiter.cost
    end
  end
  return reserved
end

local function fits_at(key, list, reserved)
  if reserved.task_count > reserved.free_slots then return NEVER end
  return max(reserved.blocked_until, usage.room_at(key, list.terms, reserved.task_count, reserved.cost))
end

-- Return whether a task without a grant fits behind all waiting tasks of its priority.
local function has_room(key, list, task, is_own)
  if key.paused_until > now or usage.room_at(key, list.terms, 1, task.cost) ~= NOW then return false end
  return not next(key.waiters) or fits_at(key, list, reserved_room(key, list, task.priority, task.cost, is_own)) == NOW
end

-- ── events that may make lists due ──

local function has_several_lists(key) return next(key.lists, (next(key.lists))) ~= nil end

-- After a change, make the lists due whose fronts fit, or may be saving room for a task that has left.
local function refresh(key, except_queue)
  for name, list in pairs(key.lists) do
    local waiter = key.waiters[name]
    if waiter.queue ~= except_queue then
      waiter.deferred_until = 0
      local saves_room = list.terms.budget ~= nil or (waiter.priority > 0 and has_several_lists(key))
      local stays_due = list.is_due and list.due_rank < line.LAST_BAND * line.BAND_WIDTH
      if stays_due or (waiter.is_stale and saves_room) or usage.room_at(key, list.terms, 1, waiter.cost) == NOW then
        make_due(key, list)
      else
        list.is_due = false
      end
    end
  end
end

function line.release(key)
  for name, list in pairs(key.lists) do
    if list.terms.budget and list.terms.n == key.running then key.waiters[name].is_stale = true end
  end
  key.running = key.running - 1
  refresh(key)
end

function line.resume(key)
  if key.paused_until == 0 then return end
  key.paused_until = 0
  refresh(key)
end

-- Make the lists of a queue due whose time has come.
function line.open_lists(key, queue_name)
  for name, list in pairs(key.lists) do
    if list.queue == queue_name and (line.opens_at(key, list) or NEVER) <= now then
      line.resume(key)
      key.waiters[name].deferred_until = 0
      make_due(key, list)
    end
  end
end

-- Make all lists due, and let tokens of former rates count only until the current rates would have refilled a bucket.
function line.follow_rules(key, refill_time)
  for name, list in pairs(key.lists) do
    local waiter, rate = key.waiters[name], list.terms.rate
    waiter.is_stale, waiter.deferred_until = true, 0
    make_due(key, list)
    refill_time = max(refill_time, rate and rate.burst * rate.interval or 0)
  end
  if refill_time > 0 then key.booked = min(key.booked, now + refill_time) end
end

-- Make the lists of a queue due that save for a task, because a partition of the queue has stopped.
function line.recheck_fronts(key, queue_name)
  for name, list in pairs(key.lists) do
    if list.queue == queue_name and list.terms.budget then
      key.waiters[name].is_stale = true
      make_due(key, list)
    end
  end
end

-- Returns whether the task's lane had a grant.
function line.revoke(key, list, task)
  if not take_grant(key, key.waiters[list.name], task) then return false end
  line.prune(key)
  refresh(key)
  return true
end

-- ── starting ──

-- Return whether a task that has become due may enter its ready list.
function line.admits(key, list, task)
  return has_room(key, list, task, function(queue_name) return queue_name == list.queue end)
end

-- Return whether a claim may start a ready task. The claim must end with finish_claim.
function line.may_start(key, list, task, is_own)
  key.has_started[list.name] = key.has_started[list.name] or false
  local may_start
  if grant_position(key.waiters[list.name], task) then
    may_start = key.paused_until <= now and usage.room_at(key, list.terms, 1, task.cost) == NOW
  else
    local is_behind = list.terms.budget and task.priority <= key.blocked_priority
    may_start = not is_behind and has_room(key, list, task, is_own)
  end
  if not may_start and usage.budget_at(key, list.terms, task.cost) ~= NOW then
    key.blocked_priority = max(key.blocked_priority, task.priority)
  end
  return may_start
end

function line.start(key, list, task)
  local waiter = key.waiters[list.name]
  usage.start(key, list.terms, task.cost)
  if take_grant(key, waiter, task) then
    local turns = turns_of(key, list.queue, task.priority)
    turns.service = service(key, list, task.priority) + turn_length(key, list.terms, task.cost, waiter.queue_weight)
    end_hold(waiter, FIRST_HOLD)
    key.has_started[list.name] = true
    line.prune(key)
  end
  refresh(key)
end

-- Record how much room the claim's worker wants. Returns whether an empty claim must be repeated.
function line.finish_claim(key, is_own, task_count, free)
  for name, has_started in pairs(key.has_started) do
    local waiter = key.waiters[name]
    if waiter and is_own(waiter.queue, waiter.spec) then
      local demand_before = demand_now(waiter)
      if waiter.held_until > 0 and waiter.held_until <= now and not waiter.grants[1] then -- it has come too late
        end_hold(waiter, 2 * waiter.hold)
        waiter.demand = 0
      end
      if free > 0 then waiter.hold, waiter.held_until = FIRST_HOLD, 0 end
      local asks_for_one = not has_started and waiter.rest_until <= now
      waiter.demand = min(MAX_PARKED, max(free, waiter.demand - task_count, asks_for_one and 1 or 0))
      if waiter.demand == 0 and waiter.held_until > now then end_hold(waiter, waiter.hold) end
      if demand_now(waiter) < demand_before then refresh(key, waiter.queue) end
    end
  end
  for name, list in pairs(task_count == 0 and key.lists or NONE) do
    if list.is_due and not key.left_due[name] and is_own(list.queue, list.spec) then return true end
  end
  return false
end

-- ── parking ──

-- Add a task to a list, and return its tag. `first` is the first task of its lane so far. In a queue without lanes,
-- `weight` is nil and the task's tag is its score.
function line.park(key, list, queue_weight, task, weight, first)
  if key.paused_until <= now and not next(key.lists) then key.paused_until = 0 end
  local is_new, waiter = not key.lists[list.name], key.waiters[list.name] or line.new_waiter(list)
  key.lists[list.name], key.waiters[list.name], waiter.queue_weight = list, waiter, queue_weight
  local had_grant = take_grant(key, waiter, task)
  turns_of(key, list.queue, task.priority) -- the queue's service counts from now
  if weight and had_grant then
    task.tag = FRONT_TAG
  elseif weight and first and (first.score < task.score or (first.score == task.score and first.seq < task.seq)) then
    task.tag = distant_tag(key, list, task.priority)
  elseif weight then
    task.tag = stamp(key, list, task, weight)
    if first and first.priority == task.priority then task.tag = min(task.tag, first.tag) end
  end
  list.parked = list.parked + 1
  local may_end_idling = waiter.deferred_until > 0 and list.parked > MAX_PARKED and task.priority < waiter.priority
  if is_new or ranks_before(task, waiter) then
    waiter.is_stale = list.terms.budget ~= nil or (waiter.is_stale and not is_new)
    waiter.priority, waiter.tag, waiter.seq, waiter.cost = task.priority, task.tag, task.seq, task.cost
    refresh(key)
  elseif had_grant or may_end_idling or (waiter.grants[1] and waiter.grants[1].expires_at <= now) then
    refresh(key)
  end
  return task.tag
end

function line.unpark(key, list)
  list.parked, key.waiters[list.name].is_stale = list.parked - 1, true
  if list.parked == 0 then
    key.lists[list.name], list.is_due, list.last_tag = nil, false, 0
    line.prune(key)
  end
  refresh(key)
end

-- Return the tag of a lane's first task, after another task of the lane has been removed without a turn.
-- `removed` is that task if it was parked. The lane keeps the time that it has waited. A ready task's turn had come.
function line.advance_lane(key, list, first, weight, removed)
  local waiting_since = turns_of(key, list.queue, first.priority).clock
  if not removed then
    waiting_since = waiting_since - turn_length(key, list.terms, first.cost, weight)
  elseif removed.priority == first.priority then
    waiting_since = min(waiting_since, removed.tag - turn_length(key, list.terms, removed.cost, weight))
  end
  local tag = max(FRONT_TAG + 1, waiting_since + turn_length(key, list.terms, first.cost, weight))
  if tag >= first.tag then return first.tag end
  key.waiters[list.name].is_stale = true
  refresh(key)
  return tag
end

-- ── serving ──

-- Let the lists of a paused queue reserve no room.
function line.withdraw_queue(key, queue_name)
  local is_changed = false
  for _, waiter in pairs(key.waiters) do
    if waiter.queue == queue_name and waiter.demand ~= 0 then waiter.demand, is_changed = 0, true end
  end
  if is_changed then refresh(key, queue_name) end
  renew_ranks(key, queue_name)
end

-- Store a list's front. Returns whether it was stale or different, so that the lists must be ranked again.
local function record_front(key, waiter, front)
  local was_stale, task = waiter.is_stale, front.task
  local is_different = waiter.priority ~= task.priority or waiter.tag ~= front.tag or waiter.seq ~= front.seq
    or waiter.cost ~= task.cost
  waiter.priority, waiter.tag, waiter.seq, waiter.cost = task.priority, front.tag, front.seq, task.cost
  waiter.is_stale = false
  if is_different then refresh(key) end
  return is_different or was_stale
end

-- Return whether a list's front must wait. If so, record until when, and for whom room is being left.
local function defer(key, list, is_own)
  local waiter = key.waiters[list.name]
  if usage.room_at(key, list.terms, 1, waiter.cost) ~= NOW then
    list.is_due = false
    return true
  end
  local reserved = reserved_room(key, list, waiter.priority, waiter.cost, is_own, waiter)
  local retry_at = #active_grants(waiter, waiter.priority, ALL) >= MAX_PARKED and NEVER or fits_at(key, list, reserved)
  if retry_at == NOW then return false end
  retry_at = min(retry_at, reserved.expires_at)
  for _, other in pairs(reserved.blocked_until == NOW and reserved.waiters or NONE) do
    if other.queue ~= waiter.queue then
      if other.held_until == 0 and not is_own(other.queue, other.spec) then other.held_until = now + other.hold end
      retry_at = min(retry_at, other.held_until > now and other.held_until or now + FIRST_HOLD)
    elseif other ~= waiter and other.grants[1] then
      key.left_due[list.name] = true -- it stays due, because the next claim may be unable to run that handler
    end
  end
  if not key.left_due[list.name] then
    list.is_due = false
    waiter.deferred_until = reserved.blocked_until == NOW and retry_at or min(retry_at, reserved.blocked_until)
  end
  return true
end

-- Stamp the next task of a lane whose first task has left.
local function pass_turn_on(key, list, front, next_task, parked_tasks)
  if not front.weight or not next_task then return end
  if front.seq ~= front.task.seq and front.seq ~= next_task.seq then
    parked_tasks.set_tag(list, front.entry, distant_tag(key, list, front.task.priority))
  end
  if front.shares_time and next_task.priority ~= front.task.priority
    and next_task.tag <= turns_of(key, list.queue, next_task.priority).clock + Clocks.TURN_STEP
  then
    return -- the task has a tag for the instalment of its own priority
  end
  if next_task.tag ~= FRONT_TAG or next_task.seq == front.seq then
    parked_tasks.set_tag(list, next_task, stamp(key, list, next_task, front.weight))
  end
end

-- Give the front its turn, and stamp the next task of its lane.
local function grant_front(key, list, front, parked_tasks)
  local task, grants = front.task, key.waiters[list.name].grants
  grants[#grants + 1] =
    {lane = task.lane, priority = task.priority, cost = task.cost, expires_at = now + GRANT_LIFETIME}
  if #grants > MAX_GRANTS then table.remove(grants, 1) end
  local turns = turns_of(key, list.queue, task.priority)
  if front.weight then turns.clock, list.last_tag = max(turns.clock, front.tag), max(list.last_tag, front.tag) end
  pass_turn_on(key, list, front, parked_tasks.make_ready(list, front, nil, true), parked_tasks)
end

-- Return the due list of a queue to look at next, and the number of the key's lists. Stale fronts are read first.
local function next_due_list(key, queue_name)
  local best, best_waiter, list_count = nil, nil, 0
  for name, list in pairs(key.lists) do
    local waiter = key.waiters[name]
    list_count = list_count + 1
    if list.is_due and list.queue == queue_name and not key.left_due[name] then
      local is_better = not best or (waiter.is_stale and not best_waiter.is_stale)
        or (waiter.is_stale == best_waiter.is_stale and ranks_before(waiter, best_waiter))
      if is_better then best, best_waiter = list, waiter end
    end
  end
  return best, list_count
end

local IDLE_INTERVAL = 1000000

-- Return whether no task needs the room that a list with this front leaves unused.
local function is_idle(key, list, front, clock)
  if list.parked <= MAX_PARKED or not (front.is_capped and front.weight) or list.terms.budget then
    return false
  end
  for _, turns in ipairs(key.turns) do
    if turns.queue ~= list.queue or turns.priority < front.task.priority then return false end
  end
  return front.tag > clock + Clocks.TURN_STEP and usage.room_at(key, list.terms, list.parked, 0) ~= NOW
end

-- Return up to `maximum` tasks from the due lists of a queue to their ready lists. Returns the count.
-- `parked_tasks` has the functions front, make_ready and set_tag. With a time, make_ready postpones the task.
function line.serve(key, queue, is_own, parked_tasks, maximum)
  local returned_count, capped_fronts, idle_lists = 0, {}, {}
  while returned_count < maximum do
    local list, list_count = next_due_list(key, queue.name)
    if not list then break end
    local waiter, budget = key.waiters[list.name], list.terms.budget
    waiter.queue_weight, key.has_started[list.name] = queue.weight, key.has_started[list.name] or false
    -- The front of a key's only list matters only if it may start, or if a budget is saved for it.
    local must_be_read = waiter.is_stale and (waiter.priority == UNKNOWN or list_count > 1 or budget)
    if key.paused_until > now then
      list.is_due = false
    elseif idle_lists[list] then
      list.is_due, waiter.deferred_until = false, now + IDLE_INTERVAL
    elseif must_be_read or not defer(key, list, is_own) then
      local front = parked_tasks.front(list)
      capped_fronts[list.name] = front.is_capped
      local is_changed = record_front(key, waiter, front)
      local clock = turns_of(key, list.queue, waiter.priority).clock -- an earlier version may have discarded them
      local is_hidden = front.spec_ahead and is_own(list.queue, list.spec) and not is_own(list.queue, front.spec_ahead)
      if front.weight and FRONT_TAG < front.tag and front.tag < clock and clock < front.task.tag then
        -- The clock has passed a distant tag while the list was not served. Its lane gets no turn for that.
        parked_tasks.set_tag(list, front.entry, distant_tag(key, list, front.task.priority))
        waiter.is_stale = true
        returned_count = returned_count + 1
      elseif (is_hidden or not front.can_start) and (budget or usage.room_at(key, list.terms, 1, 0) == NOW) then
        idle_lists[list] = is_idle(key, list, front, clock)
        parked_tasks.make_ready(list, front)
        returned_count = returned_count + 1
      elseif budget and front.task.cost > budget.amount then
        pass_turn_on(key, list, front, parked_tasks.make_ready(list, front, now + POSTPONEMENT), parked_tasks)
        returned_count = returned_count + 1
      elseif not is_changed then
        grant_front(key, list, front, parked_tasks)
        returned_count = returned_count + 1
      end
    end
  end
  for name, is_capped in pairs(capped_fronts) do
    if is_capped and key.lists[name] and key.lists[name].terms.budget and key.waiters[name].grants[1] then
      key.waiters[name].is_stale = true -- the granted tasks may fill the front's partition
    end
  end
  renew_ranks(key, queue.name)
  return returned_count
end
