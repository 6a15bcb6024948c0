-- Process the due timers of these queues (promote tasks, reap leases, expire tasks), and then claim the next tasks. One
-- script does both, so that no other claim can intervene.
--
-- ARGV   3 limit   4 lease   5 worker (JSON)   6 batch (12 hex digits)
--        7 "1" if tasks with a limit may be claimed
--        8 the number of handlers that the worker runs; "-1" for all, "-2" for all but the one that follows, etc.
--        9 "0", or "1" if a digest replaces the names of many queues (subscribe.lua)
--        10 the plan: "", or "heads" for no runs; in a cluster also "peek", or the choice made (claim.lua).
--           " handler=size;" follows for each batch handler
--        11 the latest expiry time of the leases to reap, or "" for all
--        then the handlers, each "handler\0version", then the queues
-- reply  "1" if the claim stopped early; the next due time or ""; for each queue that supplied tasks, its name,
--        its lease and "1" if it is an aging queue; ""; each task's record and id.
--        {"?", ""} if the digest is unknown.
--        For "peek": "1" if there is more to do; the next due time or ""; served; weight; the heads' priorities
--        as one string; each follower's head position and a comma; "1" if heads need parking; the number of
--        ready lists, or 0 if the queue has partitions or limits (cluster/peek.py)

local function without_repeats(words, from)
  local list, seen = {}, {}
  for i = from, #words do
    if not seen[words[i]] then
      seen[words[i]] = true
      list[#list + 1] = words[i]
    end
  end
  return list
end

-- Process the due timers of these queues. They share one batch of each kind, so that a backlog in one queue leaves room
-- for the others. Returns whether there is more to do, and whether so many tasks expired that the claim is skipped.
local function process_timers(names, reap_until)
  local more, skip_claim, due, left = false, false, {}, BATCH
  for i = 1, #names do
    local q = Q[names[i]]
    if q.due and q.due <= now then due[#due + 1] = q end
  end
  for i = 1, #due do
    local q, maximum = due[i], math.ceil(left / (#due - i + 1))
    if left == 0 then
      more = true
      break
    end
    local promoted, more_due = promote(q, maximum)
    local reaped, more_ended = reap(q, maximum, reap_until)
    local expired, more_late = expire(q, maximum)
    look_again(q)
    left = max(0, left - max(promoted, reaped, expired))
    more = more or more_due or more_ended or reaped >= maximum
    skip_claim = skip_claim or more_late
  end
  for i = 1, #names do release_missed_slots(Q[names[i]]) end
  if skip_claim then return true, true end
  left = max(3, floor(left / 4)) -- unpark a few even under a large backlog of timers
  for i = 1, #names do left = left - return_parked(Q[names[i]], left) end
  return more or left == 0, false
end

local function when_next(names, next_at)
  for i = 1, #names do
    local at = next_moment(Q[names[i]])
    if at and (not next_at or at < next_at) then next_at = at end
  end
  return next_at and I(next_at) or ''
end

-- Report what a claim of n would take, without taking it. The timer changes are written last, because ready lists are
-- read in pages by rank and the ranks must not move in between.
local function peek(names, candidates, n, more)
  if steps.ended[1] then steps.count_ends() end -- steps that expired or lost their last lease
  collect()
  local picks, heads = choose(candidates, n, '')
  local bands, followers, position = {}, {}, {}
  for i = 1, #picks / 2 do
    local m, v = picks[2 * i - 1], picks[2 * i]
    if i <= heads then
      bands[i], position[v] = v.c.aging and '0' or priority_in(m), i
    else
      followers[#followers + 1] = position[v] .. ','
    end
  end
  local q = Q[names[1]]
  local next_due = #picks == 0 and when_next(names) or ''
  send()
  return {
    more and '1' or '0', next_due, real(q.served), I(q.weight), concat(bands),
    concat(followers), parked_now > 0 and '1' or '0', q.flows == 0 and not q.limited and I(#q.specs) or '0'
  }
end

-- @body

local n, lease, handlers, plan = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[8]), plans.of(ARGV[10])
local from, names, unopened, later = 12 + how_many(handlers), nil, nil, nil
if ARGV[9] == '0' then
  names = #ARGV == from and {ARGV[from]} or without_repeats(ARGV, from)
elseif many.is_known(ARGV[from]) then
  names, unopened, later = many.open(ARGV[from], n, handlers == -1 and ARGV[7] == '1')
  local claimed = #names <= n and not QN[1] and fast_path.reserve(ARGV, names, unopened)
  if claimed then
    send()
    return claimed
  end
else
  return {'?', ''}
end
table.sort(names, before) -- a slot that one queue frees decides whether a due task of the next is parked
load_queues(names, true)
for i = 1, #names do -- a claim does not create queues
  local q = Q[names[i]]
  if q.number then q.number, q.dirty = nil, nil end
end

local more, skip_claim = process_timers(names, tonumber(ARGV[11]))
if skip_claim then
  commit()
  return {'1', ''}
end

local candidates = {unopened = unopened}
local page = #names == 1 and n or min(n, math.ceil(n / #names) + 1)
for i = 1, #names do
  local q = Q[names[i]]
  sync(q)
  if not q.paused then
    local c = queue_candidate(q, specs_to_run(q, handlers, ARGV, 12, ARGV[7] == '1'), page)
    candidates[#candidates + 1], candidates.gated = c, candidates.gated or c.gated
  end
end
if ARGV[10] == 'peek' then return peek(names, candidates, n, more) end
local picks = choose(candidates, n, ARGV[10], plan)

for i = 1, plan and #candidates or 0 do
  candidates[i].served = plans.served(plan, candidates[i].q.served, candidates[i].taken)
end
local tasks = deliver(picks, ARGV[5], ARGV[6], lease)
for i = 1, #candidates do
  write_back(candidates[i])
  release_missed_slots(candidates[i].q)
end
local next_due = #tasks == 0 and when_next(names, later) or ''
if ARGV[9] ~= '0' then many.retire(names) end

local out = {(more or (unopened and #tasks < n) or parked_now > PARK) and '1' or '0', next_due}
for i = 1, #candidates do
  local c = candidates[i]
  if c.taken > 0 then
    out[#out + 1], out[#out + 2], out[#out + 3] = c.name, I(c.q.lease or lease), c.aging and '1' or '0'
  end
end
out[#out + 1] = ''
for i = 1, #tasks do
  out[#out + 1] = record(tasks[i])
  out[#out + 1] = tasks[i].id
end
commit()
return out
