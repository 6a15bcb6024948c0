-- The claim rule, which chooses the next tasks. Port of `choose` in _rules/claim.py, which explains it.
--
-- A candidate is one queue in one claim. There are three kinds: the general one (general_claim.lua), and the fast path's plain
-- queue (fast_claim.lua) and queue with partitions (fast_turns.lua). `choose` uses only their common interface:
--
--   name, weight, served      the state for fairness between queues
--   room                      how many more of its tasks may start; nil or false for no limit
--   taken                     how many of its tasks were picked
--   best(c)                   returns whether there is a next head, and sets `band` to its priority (the claim's if aging)
--   take(c)                   picks that head, and returns its ready member and its view
--   follow(c, view, spec, n)  picks the next task of an ordered partition whose head was picked; returns it or nil.
--                             For a batch, the task must have this spec, and n more are wanted
--   is_line, take_line(c, n)  if the queue is alone, its first n ready tasks are the result; returns the picks
--
-- A view is one partition in one claim. `choose` reads its candidate `c` and its `ordered` flag. If the list of
-- candidates is `gated`, the queues may share a limit, so any pick may change all heads.
--
-- @export choose

halted = false -- set by a candidate to end the claim; `choose` then returns the picks so far

local CATCH_UP, MAX_BATCH_FOLLOWERS = 10, 1000 -- _rules/claim.py

-- Return whether the best unopened queue (`unopened`), or another unopened one, may precede a queue with this key and
-- name. If the floor differs from the one used for ranking and a queue is below it, any of them may.
local function is_before(unopened, service_floor, key, name)
  local ranked_floor = unopened.top - CATCH_UP
  if service_floor ~= ranked_floor and unopened.service < max(service_floor, ranked_floor) then return true end
  local service = max(unopened.service, service_floor)
  return service < key or (service == key and bytes_precede(unopened.name, name))
end

-- Return the queue with the next turn, and count its service: among the queues with the most urgent head, the one
-- served least for its weight. `unopened` is the best unopened queue. Returns nil if an unopened queue has the turn.
local function next_queue(candidates, unopened)
  local top_band, top = -1, -1
  for i = 1, #candidates do
    local candidate = candidates[i]
    if candidate.band > top_band then
      top_band, top = candidate.band, candidate.served / candidate.weight
    elseif candidate.band == top_band then
      top = max(top, candidate.served / candidate.weight)
    end
  end
  if unopened and unopened.band == top_band then top = max(top, unopened.top) end
  local service_floor = top - CATCH_UP
  local winner, winner_service
  for i = 1, #candidates do
    local candidate = candidates[i]
    if candidate.band == top_band then
      local service = max(candidate.served / candidate.weight, service_floor)
      if not winner or service < winner_service
        or (service == winner_service and bytes_precede(candidate.name, winner.name))
      then
        winner, winner_service = candidate, service
      end
    end
  end
  if unopened
    and (unopened.band > top_band
      or (unopened.band == top_band and is_before(unopened, service_floor, winner_service, winner.name)))
  then
    return nil
  end
  if winner.served / winner.weight >= service_floor then
    winner.served = winner.served + 1
  else
    winner.served = service_floor * winner.weight + 1
  end
  return winner
end

-- Return the candidates that have a head that may start.
local function with_head(candidates)
  local eligible = {}
  for i = 1, #candidates do
    local candidate = candidates[i]
    if candidate.room ~= 0 and candidate:best() then eligible[#eligible + 1] = candidate end
    if halted then break end
  end
  return eligible
end

local function count_pick(candidate)
  candidate.taken = candidate.taken + 1
  if candidate.room then candidate.room = candidate.room - 1 end
end

-- Pick heads until there are n or none remain. Returns the views of the ordered partitions among them. With
-- `examine_after_last`, also examine the heads after the last pick, so that those with a full limit are parked.
local function take_heads(picks, candidates, n, examine_after_last)
  local claimed, gated, unopened = NONE, candidates.gated, candidates.unopened
  candidates = with_head(candidates)
  if n == 0 then return claimed end
  while candidates[1] and not halted do
    local candidate, pick_count = candidates[1], #picks
    if candidates[2] or unopened then
      candidate = next_queue(candidates, unopened)
    else
      candidate.served = candidate.served + 1
    end
    if not candidate then
      halted = true
      break
    end
    local member, view = candidate:take()
    picks[pick_count + 1], picks[pick_count + 2] = member, view
    count_pick(candidate)
    if view.ordered then
      if claimed == NONE then claimed = {} end
      claimed[#claimed + 1] = view
    end
    if pick_count + 2 == 2 * n then
      if gated and examine_after_last then with_head(candidates) end
      break
    end
    if gated then
      candidates = with_head(candidates)
    elseif candidate.room == 0 or not candidate:best() then
      for i = 1, #candidates do
        if candidates[i] == candidate then
          table.remove(candidates, i)
          break
        end
      end
    end
  end
  return claimed
end

-- Fill up to n with runs: in each round, one more task from each ordered partition whose head was picked.
local function take_followers(picks, claimed, n)
  while claimed[1] and #picks < 2 * n do
    local remaining = {}
    for i = 1, #claimed do
      local view, pick_count = claimed[i], #picks
      if pick_count == 2 * n then return end
      local candidate = view.c
      local member = candidate.room ~= 0 and candidate:follow(view)
      if member then
        picks[pick_count + 1], picks[pick_count + 2], remaining[#remaining + 1] = member, view, view
        count_pick(candidate)
        candidate.served = candidate.served + 1
      end
    end
    claimed = remaining
  end
end

-- Return the batch size of a task's handler in `sizes` (" handler=size;" for each), or 1.
local function batch_size(member, sizes)
  local handler = match(redis.call('GET', shared_prefix .. 't:' .. id_in(member)) or '', pattern.HANDLER)
  local _, last = string.find(sizes, ' ' .. (handler or '') .. '=', 1, true)
  return last and tonumber(match(sizes, '%d+', last)) or 1
end

-- Add the followers that complete the batches of ordered heads, one partition after another.
local function take_batches(picks, sizes)
  local pick_count, remaining = #picks, MAX_BATCH_FOLLOWERS
  for i = 2, pick_count, 2 do
    local head, view = picks[i - 1], picks[i]
    local candidate, spec = view.c, spec_in(head)
    for missing_count = view.ordered and min(batch_size(head, sizes) - 1, remaining) or 0, 1, -1 do
      local member = candidate.room ~= 0 and candidate:follow(view, spec, missing_count)
      if not member then break end
      picks[pick_count + 1], picks[pick_count + 2], view.together = member, view, true
      count_pick(candidate)
      pick_count, remaining, candidate.served = pick_count + 2, remaining - 1, candidate.served + 1
    end
  end
end

-- Return the next n tasks as a flat list of ready member, view, ready member, view, …, and the number of heads among
-- them. `plan_text` is the plan argument of claim.lua, which says which followers to add. `plan` is the choice made
-- among a cluster's queues (general_claim.lua).
local function choose(candidates, n, plan_text, plan)
  if plan then n = plan.heads end
  local only = not candidates[2] and candidates[1]
  if only and only.is_line and not candidates.unopened then
    local picks = only:take_line(only.room and min(only.room, n) or n)
    only.taken = #picks / 2
    only.served = only.served + only.taken
    return picks, only.taken
  end
  local picks = {nil, nil}
  local claimed = take_heads(picks, candidates, n, plan and plan.look)
  local heads = #picks / 2
  if claimed == NONE then return picks, heads end
  if byte(plan_text, -1) == 59 then -- ';'
    take_batches(picks, plan_text)
  elseif plan_text ~= 'heads' and not halted and not candidates.unopened then
    take_followers(picks, claimed, plan and heads + plan.followers or n)
  end
  return picks, heads
end
