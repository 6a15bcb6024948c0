-- The claim rule, which chooses the next tasks. Port of `choose` in policy/claim.py, which explains it.
--
-- A candidate is one queue in one claim. There are three kinds: the general one (claim.lua), and the fast path's plain
-- queue (fast_path.lua) and queue with simple partitions (fast_partitions.lua). `choose` uses only their common
-- interface:
--
--   name, weight, served      the state for fairness between queues
--   room                      how many more of its tasks may start; nil or false for no limit
--   taken                     how many of its tasks were picked
--   best(c)                   returns whether there is a next head, and sets `band` to its priority (0 if aging)
--   take(c)                   picks that head, and returns its ready member and its view
--   follow(c, v, spec, n)     picks the next task of an ordered partition whose head was picked; returns it or nil.
--                             For a batch, the task must have this spec, and n more are wanted
--   is_line, take_line(c, n)  if the queue is alone, its first n ready tasks are the result; returns the picks
--
-- A view is one partition in one claim. `choose` reads its candidate `c` and its `ordered` flag. If the list of
-- candidates is `gated`, the queues may share a limit, so any pick may change all heads.

local choose
local halted = false -- set by a candidate to end the claim; `choose` then returns the picks so far
do

local CATCH_UP, MAX_BATCH_FOLLOWERS = 10, 1000 -- policy/claim.py

-- Return whether the best unopened queue (`unopened`), or another unopened one, may precede a queue with this key and
-- name. If the floor differs from the one used for ranking and a queue is below it, any of them may.
local function is_before(unopened, least, key, name)
  local known = unopened.top - CATCH_UP
  if least ~= known and unopened.service < max(least, known) then return true end
  local own = max(unopened.service, least)
  return own < key or (own == key and before(unopened.name, name))
end

-- Return the queue with the next turn, and count its service: among the queues with the most urgent head, the one
-- served least for its weight. `unopened` is the best unopened queue. Returns nil if an unopened queue has the turn.
local function next_queue(candidates, unopened)
  local top_band, top = -1, -1
  for i = 1, #candidates do
    local c = candidates[i]
    if c.band > top_band then
      top_band, top = c.band, c.served / c.weight
    elseif c.band == top_band then
      top = max(top, c.served / c.weight)
    end
  end
  if unopened and unopened.band == top_band then top = max(top, unopened.top) end
  local least = top - CATCH_UP
  local winner, e
  for i = 1, #candidates do
    local c = candidates[i]
    if c.band == top_band then
      local own = max(c.served / c.weight, least)
      if not winner or own < e or (own == e and before(c.name, winner.name)) then winner, e = c, own end
    end
  end
  if unopened and (unopened.band > top_band or (unopened.band == top_band and is_before(unopened, least, e, winner.name))) then
    return nil
  end
  if winner.served / winner.weight >= least then
    winner.served = winner.served + 1
  else
    winner.served = least * winner.weight + 1
  end
  return winner
end

-- Return the candidates that have a head that may start.
local function with_head(candidates)
  local found = {}
  for i = 1, #candidates do
    local c = candidates[i]
    if c.room ~= 0 and c:best() then found[#found + 1] = c end
    if halted then break end
  end
  return found
end

local function count_pick(c)
  c.taken = c.taken + 1
  if c.room then c.room = c.room - 1 end
end

-- Pick heads until there are n or none remain. Returns the views of the ordered partitions among them. With look_again,
-- also examine the heads after the last pick, so that those with a full limit are parked.
local function take_heads(picks, candidates, n, look_again)
  local claimed, gated, unopened = NONE, candidates.gated, candidates.unopened
  candidates = with_head(candidates)
  if n == 0 then return claimed end
  while candidates[1] and not halted do
    local c, at = candidates[1], #picks
    if candidates[2] or unopened then c = next_queue(candidates, unopened) else c.served = c.served + 1 end
    if not c then
      halted = true
      break
    end
    local m, v = c:take()
    picks[at + 1], picks[at + 2] = m, v
    count_pick(c)
    if v.ordered then
      if claimed == NONE then claimed = {} end
      claimed[#claimed + 1] = v
    end
    if at + 2 == 2 * n then
      if gated and look_again then with_head(candidates) end
      break
    end
    if gated then
      candidates = with_head(candidates)
    elseif c.room == 0 or not c:best() then
      for i = 1, #candidates do
        if candidates[i] == c then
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
    local left = {}
    for i = 1, #claimed do
      local v, at = claimed[i], #picks
      if at == 2 * n then return end
      local c = v.c
      local m = c.room ~= 0 and c:follow(v)
      if m then
        picks[at + 1], picks[at + 2], left[#left + 1] = m, v, v
        count_pick(c)
        c.served = c.served + 1
      end
    end
    claimed = left
  end
end

-- Return the batch size of a task's handler in `sizes` (" handler=size;" for each), or 1.
local function batch_size(m, sizes)
  local handler = match(redis.call('GET', H .. 't:' .. id_in(m)) or '', pattern.HANDLER)
  local _, last = string.find(sizes, ' ' .. (handler or '') .. '=', 1, true)
  return last and tonumber(match(sizes, '%d+', last)) or 1
end

-- Add the followers that complete the batches of ordered heads, one partition after another.
local function take_batches(picks, sizes)
  local at, left = #picks, MAX_BATCH_FOLLOWERS
  for i = 2, at, 2 do
    local head, v = picks[i - 1], picks[i]
    local c, spec = v.c, spec_in(head)
    for wanted = v.ordered and min(batch_size(head, sizes) - 1, left) or 0, 1, -1 do
      local m = c.room ~= 0 and c:follow(v, spec, wanted)
      if not m then break end
      picks[at + 1], picks[at + 2], v.together = m, v, true
      count_pick(c)
      at, left, c.served = at + 2, left - 1, c.served + 1
    end
  end
end

-- Return the next n tasks as a flat list of ready member, view, ready member, view, …, and the number of heads among
-- them. `how` is the plan argument of reserve.lua, which says which followers to add. `plan` is the choice made among a
-- cluster's queues (claim.lua).
function choose(candidates, n, how, plan)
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
  if byte(how, -1) == 59 then -- ';'
    take_batches(picks, how)
  elseif how ~= 'heads' and not halted and not candidates.unopened then
    take_followers(picks, claimed, plan and heads + plan.followers or n)
  end
  return picks, heads
end

end
