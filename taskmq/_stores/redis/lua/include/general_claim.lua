-- The general path of a claim: its candidates for `choose`, and its writes. Port of Queue in _rules/claim.py and of
-- sql/operations/eligibility.py.
--
-- A candidate has these fields:
--   q       its queue
--   runs    the specs that the claim can run, or nil for all
--   page    how many members to read at a time from the ready lists of the partitions that are read together
--   heap    the partitions that compete for the next turn, as a sorted list starting at `first`. A partition that
--           takes a turn is reinserted near the end, so few entries move
--   turns   reads more partitions in serving order; nil once all are read
--   parked  {view, position} of the tasks that the claim parks
--   awaited the due tasks for which it has passed over orders; only set while the queue has unprocessed timers
--   outdated_count  how many tasks it has passed over because they have expired or have a predecessor
--   concluded  how many of its picks only conclude their steps, and so take no token; nil for none
--   again   the partition that supplied the last head, until it competes again
-- A view is one partition of a candidate:
--   members, scores  the entries read from its ready list
--   read             reads the next entry; nil at the end
--   at               how many entries were picked or parked
--   exempt_count     how many of its picks take no token, because they were deferred or only conclude their steps
--   tokens           replaces `room` as the limit of its rate if it has deferred tasks, which take no token
--   allowance        how much its further picks may reserve, if it has a budget
--
-- @export PARK deliver plans queue_candidate start_task write_back

local PARK
local MAX_OUTDATED = 100 -- sql/operations/eligibility.py

PARK = 100 -- maximum number of tasks that one claim parks
resets[#resets + 1] = function() parked_now, halted = 0, false end

local function view_head(view)
  local member = view.members[view.at + 1]
  if member == nil and view.read then
    local score
    member, score = view.read()
    if member then
      view.members[view.at + 1], view.scores[view.at + 1] = member, score
    else
      view.read = nil
    end
  end
  return member
end

-- Return a partition's sort key in the heap: a score, and a string that breaks ties.
local function heap_key(candidate, view)
  local member, score = view.members[view.at + 1], view.scores[view.at + 1]
  if not candidate.aging then return priority_score(member) + view.tag, view.code end
  if candidate.clocks then return view.tag, view.code end
  return ordered.ready_score(score), member
end

-- Return whether a timer that has not been processed yet will end or displace this ready task.
local function is_outdated(candidate, member)
  local task = candidate.awaited and load_task(id_in(member))
  if not task then return false end
  if task.numbers.expires_at and task.numbers.expires_at <= now then return true end
  if task.predecessor == nil and byte(task.texts.partition or '') == 33 and not task.numbers.keeps_partition then
    task.predecessor = due_lines.predecessor(candidate.q, task) or steps.predecessor(candidate.q, task) or false
    candidate.awaited[#candidate.awaited + 1] = task.predecessor or nil
  end
  return task.predecessor
end

local function has_late_timer(queue, kind)
  local due_at = queue.due and queue.due <= now and select(2, zfirst(queue_set(queue, kind)))
  return due_at and due_at <= now
end

-- Return whether this claim cannot run the task. Such a head hides its whole partition.
local function hides(candidate, member)
  if candidate.runs and not candidate.runs[spec_in(member)] then return true end
  if not is_outdated(candidate, member) then return false end
  candidate.outdated_count = candidate.outdated_count + 1
  return true
end

-- Return whether the task has a limit without a free slot.
local function full(candidate, member)
  if not has_limit(candidate.q, spec_in(member)) then return false end
  local numbers, texts = numbers_and_texts(id_in(member))
  return texts ~= nil and not limits.may_start(candidate.q, member, numbers, texts)
end

-- Take a slot of a task's limit, if it has one. Returns the task's estimate, if its customer has a budget.
local function take_slot(candidate, view, member)
  if not has_limit(candidate.q, spec_in(member)) then return end
  local numbers, texts = numbers_and_texts(id_in(member))
  if not texts then return end -- its record was deleted
  limits.start(candidate.q, member, numbers, texts)
  return view.allowance and limits.partition_budget.estimate_of(candidate.q, numbers, texts)
end

-- Add a partition to the heap if this claim may take its next task.
local function compete(candidate, view)
  local member = view_head(view)
  if member == nil or view.room == 0 then return end
  if view.tokens == 0 and not limits.partition_rate.find_deferred(view.f, seq_in(member)) then return end
  if candidate.clocks and view.f.plain then
    view.tag = candidate.clocks:unpartitioned_tag(Clocks.priority_of(candidate.q, member))
  elseif candidate.clocks then
    candidate.clocks:stamp(view, Clocks.priority_of(candidate.q, member))
  end
  if candidate.gated and hides(candidate, member) then return end
  view.heap_score, view.heap_text = heap_key(candidate, view)
  local heap, i = candidate.heap, #candidate.heap + 1
  while i > candidate.first
    and sorts_before(view.heap_score, view.heap_text, heap[i - 1].heap_score, heap[i - 1].heap_text)
  do
    heap[i] = heap[i - 1]
    i = i - 1
  end
  heap[i] = view
end

local function pop(candidate)
  local view = candidate.heap[candidate.first]
  candidate.first = candidate.first + 1
  return view
end

-- Return an iterator over a partition's startable tasks. In an ordered partition, it stops at a parked task.
local function ready_list_reader(partition, page)
  local entries = walk({partition.line}, 1, page)
  if not partition.parked then return entries end
  return function()
    local member, score = entries()
    if member and sorts_before(score, member, partition.parked_score, partition.parked) then return member, score end
  end
end

local function new_view(candidate, partition, read)
  local view = {
    c = candidate, f = partition, code = partition.code, tag = partition.tag, weight = partition.weight,
    ordered = partition.ordered, room = partition_room(partition), members = {nil}, scores = {nil}, at = 0, taken = 0,
    given = 0, read = read, tag_priority = partition.tag_priority, places = partition.places,
    heap_score = nil, heap_text = nil
  }
  if candidate.q.share == 'time' then view.durations, view.running = partition.durations, partition.running end
  if partition.rate then
    local tokens = limits.partition_rate.tokens(partition)
    if partition.rate_usage.deferred then view.tokens = tokens else view.room = min(view.room or tokens, tokens) end
    view.parking_room = limits.partition_rate.parking_tokens(partition)
  end
  if partition.budget then
    view.allowance = limits.partition_budget.allowance(candidate.q, partition)
    -- a producer of 3.0, which knows no reservations, has ended its block
    if view.allowance <= 0 then view.room, view.is_stalled, parked_now = 0, true, parked_now + 1 end
  end
  if candidate.q.limited and details.of(candidate.q, partition).granted then
    view.read, view.forget_granted = granted_tasks.reorder(candidate.q, partition, read, candidate.runs)
  end
  return view
end

-- Read up to `page_size` more partitions in serving order. Returns false at the end.
local function read_partitions(candidate, page_size)
  local codes, scores = {}, {}
  while #codes < page_size do
    local member, score = candidate.turns()
    if not member then break end
    codes[#codes + 1], scores[#scores + 1] = code_in_turn(candidate.aging, member), score
  end
  if #codes == 0 then return false end
  load_partitions(candidate.q, codes)
  for i = 1, #codes do
    local partition = get_partition(candidate.q, codes[i])
    if candidate.clocks then
      partition.tag = partition.tag or Clocks.tag_in(candidate.q, scores[i])
      partition.turn_score = partition.turn_score or scores[i]
    end
    local view = new_view(candidate, partition, ready_list_reader(partition, math.ceil(candidate.page / #codes)))
    candidate.views[#candidate.views + 1] = view
    if view_head(view) then
      candidate.last_score, candidate.last_text = heap_key(candidate, view)
      -- The serving order of an aging queue does not sort equal tags by code, so all of them must be read.
      if candidate.aging and candidate.clocks then candidate.last_text = '' end
      compete(candidate, view)
    end
  end
  return true
end

-- Return the partition with the next turn, reading more partitions until no unread one can precede it.
local function first_view(candidate)
  while candidate.turns do
    local view = candidate.heap[candidate.first]
    if view and candidate.last_score
      and not sorts_before(candidate.last_score, candidate.last_text, view.heap_score, view.heap_text)
    then
      break
    end
    if candidate.outdated_count >= MAX_OUTDATED or not read_partitions(candidate, max(candidate.page, #candidate.views))
    then
      candidate.turns = nil
    end
  end
  return candidate.heap[candidate.first]
end

-- After a task is parked, the following ones will probably be examined too, so read them together.
local function read_ahead(view)
  if view.members[view.at + 1] then return end
  local ids = {}
  while view.read and #ids < HALF do
    local member, score = view.read()
    if not member then view.read = nil; break end
    view.members[#view.members + 1], view.scores[#view.scores + 1], ids[#ids + 1] = member, score, id_in(member)
  end
  load_tasks(ids)
end

-- Park the head of a view that has left the heap, unless its rate makes it stall (_rules/partition_rate.py).
local function park_head(candidate, view)
  if view.parking_room == 0 then
    view.is_stalled = true
    return
  end
  view.at, view.parking_room = view.at + 1, view.parking_room and view.parking_room - 1
  candidate.parked[#candidate.parked + 1] = {view, view.at}
  if not view.ordered then
    read_ahead(view)
    compete(candidate, view)
  end
end

-- ── the interface for `choose` ──

local Candidate = {}
Candidate.__index = Candidate

-- Park heads whose limits are full until one can start. Parking too many ends the claim.
function Candidate.best(candidate)
  if candidate.again then
    local view = candidate.again
    candidate.again = nil
    compete(candidate, view)
  end
  local view = first_view(candidate)
  while view and candidate.gated and full(candidate, view.members[view.at + 1]) do
    parked_now = parked_now + 1
    if parked_now > PARK then
      halted = true
      return false
    end
    pop(candidate)
    park_head(candidate, view)
    view = first_view(candidate)
  end
  if view then candidate.band = candidate.aging or tonumber(priority_in(view.members[view.at + 1])) end
  return view ~= nil
end

local function take_next(candidate, view)
  view.at, view.taken = view.at + 1, view.taken + 1
  if view.room then view.room = view.room - 1 end
  local member = view.members[view.at]
  if view.tokens and limits.partition_rate.find_deferred(view.f, seq_in(member)) then
    view.exempt_count = (view.exempt_count or 0) + 1
  elseif view.tokens then
    view.tokens = view.tokens - 1
  end
  local estimate = candidate.gated and take_slot(candidate, view, member)
  if view.allowance then
    view.allowance = view.allowance - (estimate or limits.partition_budget.default_reservation(candidate.q, view.f))
    if view.allowance <= 0 then view.room = 0 end
  end
  return member
end

function Candidate.take(candidate)
  local view = pop(candidate)
  local member = take_next(candidate, view)
  if candidate.clocks and candidate.clocks.timed_queue then
    candidate.clocks:record_start(view.f.plain and view.f or view, Clocks.priority_of(candidate.q, member), view.tag)
  elseif candidate.clocks then
    local priority = Clocks.priority_of(candidate.q, member)
    candidate.clocks:take_turn(priority, view.tag)
    view.tag_priority = nil -- a partition is stamped when it can start its next task
    if view.f.plain then candidate.clocks:stamp_unpartitioned(priority) end
  end
  if not view.ordered then candidate.again = view end
  return member, view
end

function Candidate.follow(candidate, view, spec)
  local member = view_head(view)
  if not member or view.f.has_customers or (spec and spec_in(member) ~= spec)
    -- a run must be in the order of its sort keys, which a started head may not be
    or sorts_before(view.scores[view.at + 1], member, ordered.ready_score(view.scores[view.at]), view.members[view.at])
    or (candidate.gated and (hides(candidate, member) or full(candidate, member)))
  then
    return nil
  end
  return take_next(candidate, view)
end

function Candidate.take_line(candidate, n)
  local view, picks = candidate.plain, {}
  while view and view.at < n and view_head(view) do
    view.at = view.at + 1
    picks[2 * view.at - 1], picks[2 * view.at] = view.members[view.at], view
  end
  if view then view.taken = view.at end
  return picks
end

-- The candidate's field `aging` is its band if the queue is an aging one, and otherwise false.
local function queue_candidate(queue, runs, page, aging_band)
  local is_late = has_late_timer(queue, 'expiring')
    or (queue.flows > 0 and (has_late_timer(queue, 'delayed') or steps.unopened_releases()[1] ~= nil))
  local aging, gated = queue.aging > 0 and aging_band, queue.limited or runs or is_late
  local candidate = setmetatable({
    q = queue, name = queue.name, weight = queue.weight, served = queue.served, room = room(queue), taken = 0,
    gated = gated, band = 0, is_line = queue.flows == 0 and not gated, runs = runs, page = page, aging = aging,
    clocks = Clocks.are_used(queue) and Clocks.of_queue(queue), heap = {nil}, first = 1, views = {nil}, parked = {},
    awaited = is_late and {}, outdated_count = 0
  }, Candidate)
  if queue.flows > 0 then candidate.turns = walk(sets_of_specs(queue, 'turns', runs), 2, page) end
  if has_members(queue, kinds_of_specs(queue, 'line', runs)) then
    local ready_lists = sets_of_specs(queue, 'line', runs)
    candidate.plain = new_view(candidate, queue.plain, walk(ready_lists, page, gated and max(page, HALF) or page))
    compete(candidate, candidate.plain)
  end
  return candidate
end

-- ── storing the result ──

local groups -- the number of runs in this claim

-- Mark a ready task as running. `score` is its ready_score, which only an ordered partition needs.
local function start_task(queue, task, partition, score, worker, claim, lease_until, member)
  leave(queue, task, partition)
  if not partition.plain then
    if partition.is_metered then limits.partition_budget.reserve(queue, partition, task) end
    ordered.add_running(partition, score, member or ready_member(task))
    touch(queue, partition)
  end
  queue.started = queue.started + 1
  task.state, task.epoch, task.worker, task.started, task.progress, task.started_at, task.claim =
    'R', task.epoch + 1, worker, false, '', nil, claim
  set_lease(queue, task, lease_until)
end

-- Start a task that a view has supplied. `position` is its position in the claim.
local function start(view, task, member, position, worker, batch, default_lease)
  local queue, partition, group = view.c.q, view.f, 0
  if view.ordered and view.taken > 1 then -- a run is its own group when leases are reaped
    if not view.group then
      groups = groups + 1
      view.group = view.together and lease_member.TOGETHER + groups or groups
    end
    group = view.group
  end
  if (queue.rate or partition.rate) and as_text.has_steps(task.text, task.body) then
    view.exempt_count, view.c.concluded = (view.exempt_count or 0) + 1, (view.c.concluded or 0) + 1
  end
  start_task(queue, task, partition, view.ordered and ordered.ready_score(view.scores[view.given]), worker,
    batch .. format('%05d%05d', group, position), now + (queue.lease or default_lease), member)
end

-- Mark the picks as running. Returns their tasks.
local function deliver(picks, worker, batch, default_lease)
  local ids, tasks = {}, {}
  for i = 1, #picks, 2 do ids[#ids + 1] = id_in(picks[i]) end
  load_tasks(ids)
  groups = 0
  for i = 1, #ids do
    local member, view, task = picks[2 * i - 1], picks[2 * i], load_task(ids[i])
    view.given = view.given + 1 -- for `ordered.add_running`: an ordered partition supplies consecutive members
    if task then
      start(view, task, member, i, worker, batch, default_lease)
      tasks[#tasks + 1] = task
    else -- its record was deleted
      zrem(view.f.plain and ready_list_of_spec(view.c.q, spec_in(member)) or view.f.line, member)
    end
  end
  return tasks
end

-- Park a ready task. Only its state changes, so its record need not be parsed.
local function park_ready(queue, partition, member, score)
  local id = id_in(member)
  local numbers, texts = numbers_and_texts(id)
  if tasks[id] or numbers.retry_at then
    local task = load_task(id)
    leave(queue, task, partition)
    park(queue, task, partition)
    return
  end
  zrem(partition.plain and ready_list_of_spec(queue, spec_in(member)) or partition.line, member)
  wait_for_slot(queue, partition, member, score, numbers, texts)
  raw[id] = as_text.parked(raw[id])
  sets[#sets + 1], sets[#sets + 2] = shared_prefix .. 't:' .. id, raw[id]
end

-- Store a claim's effects on a queue: service count, parked tasks and the affected partitions.
local function write_back(candidate)
  local queue = candidate.q
  if candidate.served ~= queue.served then queue.served, queue.service_changed = candidate.served, true end
  count_starts(queue, candidate.taken - (candidate.concluded or 0))
  local next_token_at = queue.share == 'time' and queue.flows > 0 and candidate.taken > 0 and next_start_at(queue)
  if next_token_at then time_share.record_last_token(queue, next_token_at) end
  for i = 1, #candidate.parked do
    local view, position = candidate.parked[i][1], candidate.parked[i][2]
    park_ready(queue, view.f, view.members[position], view.scores[position])
  end
  for i = 0, #candidate.views do
    local view = candidate.views[i]
    if i == 0 then view = candidate.plain end
    if view and (view.at > 0 or view.is_stalled) then
      local partition = view.f
      if not partition.plain then
        partition.tag, partition.tag_priority, partition.places = view.tag, view.tag_priority, view.places
        partition.durations = view.durations or partition.durations
      end
      if view.forget_granted then view.forget_granted(view.members, view.at) end
      if partition.rate then
        limits.partition_rate.count_claim(partition, view.taken - (view.exempt_count or 0), view.at - view.taken)
      end
      if view.is_stalled and view.parking_room == 0 then
        block(queue, partition, limits.partition_rate.parking_opens_at(partition), Clocks.IDLE_BLOCK)
      end
      update_eligibility(queue, partition)
    end
  end
end

-- A plan tells one queue of a cluster what was chosen from it (cluster/selection.py). Its format is
-- "heads,followers,look,seen,served":
--   heads, followers  how many tasks to claim
--   look              whether to examine the next head afterwards, and park it if necessary
--   seen, served      the queue's service count at the time of the peek, and after this claim
local plans = {}
function plans.of(text)
  local heads, followers, examine_next, seen, served = match(text, '^(%d+),(%d+),(%d),([^,]*),([^, ]*)')
  return heads and {
    heads = tonumber(heads), followers = tonumber(followers), look = examine_next == '1', seen = tonumber(seen),
    served = tonumber(served)
  }
end

-- Return a queue's service count after a planned claim, allowing for claims made since the peek.
function plans.served(plan, served, taken)
  local planned_count = plan.heads + plan.followers
  if served == plan.seen and taken == planned_count then return plan.served end
  return max(served, plan.served - planned_count) + taken
end
