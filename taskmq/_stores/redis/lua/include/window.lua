-- A sliding window of starts. Port of _rules/window.py, which explains it. A window is {size, period, starts, last}.
--
-- @export limits

-- limits.lua adds the rest of this table.
local limits = {window = {}}
local window = limits.window

-- The period of a rate with its margin: Window.of.
function window.span(size, period) return size == 1 and period or period + min(floor(period / 120), 500000) end

-- Window.legacy_period.
function window.legacy_span(size, period)
  return size == 1 and period or period + min(floor(period * 3 / 20), 500000)
end

-- The number of slots and their width.
local slots_by_size = {}
function window.layout(state)
  local slots, base = slots_by_size[state.size], state.size + 1
  if not slots then
    slots = 2
    while slots < 16 and base ^ (slots + 1) <= 2 ^ 50 do slots = slots + 1 end
    if state.size <= 10000 then slots_by_size[state.size] = slots end
  end
  return slots, math.ceil((state.period + floor(state.period / 100)) / (slots - 1))
end

-- Each used slot's number, its starts and the time until which they count, newest first.
function window.slots(state)
  if state.starts == 0 then return NONE end
  local slots, width = window.layout(state)
  local base, newest, used_slots = state.size + 1, (state.last - state.last % width) / width, {nil}
  local encoded_starts, age = state.starts % base ^ slots, 0
  local is_marked = encoded_starts ~= state.starts
  while encoded_starts > 0 do
    local slot, count = is_marked and newest - age or newest, encoded_starts % base
    encoded_starts, age = (encoded_starts - count) / base, age + 1
    if count > 0 then
      used_slots[#used_slots + 1] = {slot, count, min(state.last, (slot + 1) * width - 1) + state.period}
    end
  end
  return used_slots
end

function window.tokens(state, time)
  local tokens, slots = state.size, window.slots(state)
  for i = 1, #slots do
    if slots[i][3] > time then tokens = tokens - slots[i][2] end
  end
  return max(0, tokens)
end

function window.room_at(state, token_count)
  local counted = 0
  for _, slot in ipairs(window.slots(state)) do
    counted = counted + slot[2]
    if counted > state.size - token_count then return slot[3] end
  end
  return state.last
end

function window.add(state, started, time)
  time = max(time, state.last)
  local slots, width = window.layout(state)
  local current, starts = (time - time % width) / width, (state.size + 1) ^ slots + started
  for _, slot in ipairs(window.slots(state)) do
    if slot[3] > time then starts = starts + slot[2] * (state.size + 1) ^ (current - slot[1]) end
  end
  return {size = state.size, period = state.period, starts = starts, last = time}
end

-- Return the field `starts` without one start of the slot of `claimed_at`: Window.without_start.
function window.without_start(state, claimed_at)
  local slots, width = window.layout(state)
  local base, newest = state.size + 1, (state.last - state.last % width) / width
  for _, slot in ipairs(state.starts >= base ^ slots and window.slots(state) or NONE) do
    if slot[1] * width <= claimed_at then return state.starts - base ^ (newest - slot[1]) end
  end
  return state.starts
end

-- Return an empty window with the newest starts of another, as many as fit.
function window.with_starts_of(state, other)
  local slots, excess = window.slots(other), -state.size
  for _, slot in ipairs(slots) do excess = excess + slot[2] end
  for i = #slots, 1, -1 do
    local count, counted_until = slots[i][2], slots[i][3]
    if count > excess then state = window.add(state, count - max(0, excess), counted_until - other.period) end
    excess = excess - count
  end
  return state
end
