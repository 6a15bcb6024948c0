-- Process the due timers of these queues (promote tasks, reap leases, expire tasks), and then claim the next tasks. One
-- script does both, so that no other claim can intervene.
--
-- ARGV   3 limit   4 lease   5 worker (JSON)   6 batch (12 hex digits)
--        7 "1" if tasks with a limit may be claimed
--        8 the number of handlers that the worker runs; "-1" for all, "-2" for all but the one that follows, etc.
--        9 "0", or "1" if a digest replaces the names of many queues (subscribe.lua). Claim.aging_priority follows
--          unless it is 0
--        10 the plan: "", or "heads" for no runs; in a cluster also "peek", or the choice made (general_claim.lua).
--           " handler=size;" follows for each batch handler
--        11 the latest expiry time of the leases to reap, or "" for all
--        then the handlers, each "handler\0version". They end with "handler\0version\0queue" for each entry of
--        Claim.set_aside
--        then the queues
-- reply  "1" if the claim stopped early; the next due time or ""; for each queue that supplied tasks, its name,
--        its lease and "1" if it is an aging queue; ""; each task's record and id.
--        {"?", ""} if the digest is unknown.
--        For "peek": "1" if there is more to do; the next due time or ""; served; weight; the heads' priorities
--        as one string; each follower's head position and a comma; "1" if heads need parking; the number of
--        ready lists, or 0 if the queue has partitions or limits (cluster/peek.py).
--        A list of crashes may follow (ending.lua)

local function without_repeats(arguments, from)
  local list, seen = {}, {}
  for i = from, #arguments do
    if not seen[arguments[i]] then
      seen[arguments[i]] = true
      list[#list + 1] = arguments[i]
    end
  end
  return list
end

-- Process the due timers of these queues. They share one batch of each kind, so that a backlog in one queue leaves room
-- for the others. Returns whether there is more to do.
-- The last two arguments are those of set_aside.update.
local function process_timers(names, claim_limit, reap_until, named_handlers, are_excluded)
  local has_more, due, budget = false, {}, BATCH
  for i = 1, #names do
    local queue = queues[names[i]]
    if queue.due and queue.due <= now then due[#due + 1] = queue end
  end
  for i = 1, #due do
    local queue, maximum = due[i], math.ceil(budget / (#due - i + 1))
    if budget == 0 then
      has_more = true
      break
    end
    local promoted, more_due = promote(queue, maximum)
    if more_due and not queue.paused then promote_in_turns(queue) end
    local reaped, more_reaped = reap(queue, maximum, reap_until)
    local expired, more_expired = expire(queue, maximum)
    refresh_due_time(queue)
    budget = max(0, budget - max(promoted, reaped, expired))
    has_more = has_more or more_due or more_reaped or reaped >= maximum or more_expired
  end
  if steps.ended[1] and not slot_name then steps.count_ends() end -- their dependents may go first in an order
  for i = 1, #names do
    customers.lend_heads(queues[names[i]])
    release_missed_slots(queues[names[i]])
  end
  for i = 1, #names do has_more = set_aside.update(queues[names[i]], named_handlers, are_excluded) or has_more end
  budget = max(3, floor(budget / 4)) -- unpark a few even under a large backlog of timers
  for i = 1, #names do
    local queue = queues[names[i]]
    if queue.limited and budget > 0 then
      local moved_count, has_more_keys = return_parked(queue, claim_limit, budget)
      budget, has_more = max(0, budget - moved_count), has_more or has_more_keys
      customers.lend_heads(queue) -- an order may have been blocked
      release_missed_slots(queue)
      if handler_pauses.names() ~= NONE then -- a task that has just returned may hide its partition
        has_more = set_aside.update(queue, named_handlers, are_excluded) or has_more
      end
    end
  end
  return has_more or budget == 0
end

-- Return a queue to the fast path once its last task with a limit has finished.
local function refresh_limited(queue)
  for spec = 1, #queue.specs do
    local task_count = has_limit(queue, spec) and redis.call('HGET', queue_key('counts', queue.name), 'h' .. spec)
    if task_count and task_count ~= '0' then return end
  end
  queue.limited, queue.dirty = false, true
end

local function next_due_text(names, next_at)
  for i = 1, #names do
    local due_at = next_due_time(queues[names[i]])
    if due_at and (not next_at or due_at < next_at) then next_at = due_at end
  end
  return next_at and int_text(next_at) or ''
end

-- Delete the tokens of those queues in which a woken worker would find no task. The claimer must then be told the next
-- due time, which that worker would have read.
local function drop_tokens(candidates)
  for i = 1, #candidates do
    local queue = candidates[i].q
    sync(queue)
    if queue.live and (room(queue) == 0 or not has_claimable(queue)) then
      wakes[queue.name] = nil
      write('DEL', queue_key('wake', queue.name))
    end
  end
end

-- Report what a claim of n would take, without taking it. The timer changes are written last, because ready lists are
-- read in pages by rank and the ranks must not move in between.
local function peek(names, candidates, n, has_more)
  if steps.ended[1] then steps.count_ends() end -- steps that expired or lost their last lease
  collect()
  local picks, heads = choose(candidates, n, '')
  local bands, followers, position = {}, {}, {}
  for i = 1, #picks / 2 do
    local member, view = picks[2 * i - 1], picks[2 * i]
    if i <= heads then
      bands[i], position[view] = view.c.aging and int_text(view.c.aging) or priority_in(member), i
    else
      followers[#followers + 1] = position[view] .. ','
    end
  end
  local queue = queues[names[1]]
  local next_due = #picks == 0 and next_due_text(names) or ''
  send()
  return {
    has_more and '1' or '0', next_due, number_text(queue.served), int_text(queue.weight), concat(bands),
    concat(followers), (parked_now > 0 or candidates[1] and candidates[1].outdated_count > 0) and '1' or '0',
    queue.flows == 0 and not queue.limited and handler_pauses.names() == NONE and int_text(#queue.specs) or '0'
  }
end

-- @body

local claim_limit, lease, worker, batch = tonumber(ARGV[3]), tonumber(ARGV[4]), ARGV[5], ARGV[6]
local takes_limited_tasks, handlers, has_digest = ARGV[7] == '1', tonumber(ARGV[8]), byte(ARGV[9]) ~= 48 -- '0'
local aging_band = (byte(ARGV[9], 2) or 48) - 48
local plan_text, reap_until, first_handler = ARGV[10], tonumber(ARGV[11]), 12
local first_queue = first_handler + handler_count(handlers)

local plan, names, unopened, next_due_at = plans.of(plan_text), nil, nil, nil
if not has_digest then
  names = #ARGV == first_queue and {ARGV[first_queue]} or without_repeats(ARGV, first_queue)
elseif many_queues.is_known(ARGV[first_queue]) then
  local runs_all_tasks = handlers == -1 and takes_limited_tasks and handler_pauses.names() == NONE
  names, unopened, next_due_at = many_queues.open(ARGV[first_queue], claim_limit, runs_all_tasks, aging_band)
  local claimed = #names <= claim_limit and not queue_list[1]
    and fast_path.claim(ARGV, 3, #ARGV, nil, names, unopened)
  if claimed then
    send()
    return claimed
  end
else
  return {'?', ''}
end
table.sort(names, bytes_precede) -- a slot that one queue frees decides whether a due task of the next is parked
load_queues(names, true)
for i = 1, #names do -- a claim does not create queues
  local queue = queues[names[i]]
  if queue.number then queue.number, queue.dirty, queue.is_missing = nil, nil, true end
end
local queue_count = #names
names = inheritance.without_inheriting(names)
for i = 1, #names do
  local queue = queues[names[i]]
  if not queue.paused then
    local runs = specs_to_run(queue, handlers, ARGV, first_handler, takes_limited_tasks)
    queue.is_claimed, queue.runs = true, handler_pauses.restrict(queue, runs)
  end
end

if slot_name and not names[1] then return {'1', ''} end

local named_handlers = set_aside.named_handlers(ARGV, first_handler, first_queue - 1)
local has_more = process_timers(names, claim_limit, reap_until, named_handlers, handlers < 0) or #names < queue_count

local candidates = {unopened = unopened}
local page = #names == 1 and claim_limit or min(claim_limit, math.ceil(claim_limit / #names) + 1)
for i = 1, #names do
  local queue = queues[names[i]]
  -- An earlier version scores the partitions of an aging queue by dispatch_at, which is above every tag.
  if queue.aging > 0 and Clocks.are_used(queue) then
    Clocks.renew_turns(queue, int_text(PRIORITY_STEP), int_text(BATCH))
  end
  sync(queue)
  if not queue.paused then
    local candidate = queue_candidate(queue, queue.runs, page, aging_band)
    candidates[#candidates + 1], candidates.gated = candidate, candidates.gated or candidate.gated
  end
end
if plan_text == 'peek' then return endings.with_crashes(peek(names, candidates, claim_limit, has_more)) end
local picks = choose(candidates, claim_limit, plan_text, plan)

for i = 1, plan and #candidates or 0 do
  candidates[i].served = plans.served(plan, candidates[i].q.served, candidates[i].taken)
end
local claimed_tasks = deliver(picks, worker, batch, lease)
for i = 1, #candidates do
  write_back(candidates[i])
  for _, task in ipairs(candidates[i].awaited or NONE) do
    if task.runnable_at then steps.open(task.id, task.runnable_at) else promote_task(candidates[i].q, task) end
    customers.lend_heads(candidates[i].q)
    has_more = true
  end
  release_missed_slots(candidates[i].q)
end
has_more = limits.finish_claim(#claimed_tasks, max(0, claim_limit - #claimed_tasks)) or has_more
local has_room = #claimed_tasks < claim_limit
has_more = has_more or (unopened and has_room) or parked_now > PARK
local is_emptied = has_room and not has_more
if is_emptied and not slot_name then drop_tokens(candidates) end -- in a cluster, the tokens are in another slot
local next_due = (#claimed_tasks == 0 or is_emptied) and next_due_text(names, next_due_at) or ''
if has_digest then many_queues.retire(names) end

local reply = {has_more and '1' or '0', next_due}
for i = 1, #candidates do
  local candidate = candidates[i]
  if candidate.taken > 0 then
    if candidate.q.limited and not next(limit_states) then refresh_limited(candidate.q) end
    reply[#reply + 1], reply[#reply + 2], reply[#reply + 3] =
      candidate.name, int_text(candidate.q.lease or lease), candidate.aging and '1' or '0'
  end
end
reply[#reply + 1] = ''
for i = 1, #claimed_tasks do
  local task = claimed_tasks[i]
  task.final_record = record(task) -- Lua copies and hashes the whole body for each encoding
  reply[#reply + 1] = task.final_record
  reply[#reply + 1] = task.id
end
commit()
return endings.with_crashes(reply)
