-- A sliding window of starts. Port of policy/window.py, which explains it. A window is {size, period, starts, last}.

-- limits.lua adds the rest of this table. They share it because a Lua chunk can have only 200 local variables.
local limits = {window = {}}
do
local window = limits.window

-- The period of a rate with its margin: Window.of.
function window.span(size, period) return size == 1 and period or period + min(floor(period / 120), 500000) end

-- Window.legacy_period.
function window.legacy_span(size, period)
  return size == 1 and period or period + min(floor(period * 3 / 20), 500000)
end

-- The number of slots and their width.
function window.layout(w)
  local slots, base = 2, w.size + 1
  while slots < 16 and base ^ (slots + 1) <= 2 ^ 50 do slots = slots + 1 end
  return slots, math.ceil((w.period + floor(w.period / 100)) / (slots - 1))
end

-- Each used slot's number, its starts and the time until which they count, newest first.
function window.slots(w)
  local slots, width = window.layout(w)
  local found, rest, newest = {}, w.starts, (w.last - w.last % width) / width
  local is_marked = w.starts >= (w.size + 1) ^ slots
  for age = 0, slots - 1 do
    local slot = is_marked and newest - age or newest
    local count = rest % (w.size + 1)
    rest = (rest - count) / (w.size + 1)
    if count > 0 then found[#found + 1] = {slot, count, min(w.last, (slot + 1) * width - 1) + w.period} end
  end
  return found
end

function window.tokens(w, at)
  local tokens = w.size
  for _, slot in ipairs(window.slots(w)) do
    if slot[3] > at then tokens = tokens - slot[2] end
  end
  return max(0, tokens)
end

function window.room_at(w, wanted)
  local counted = 0
  for _, slot in ipairs(window.slots(w)) do
    counted = counted + slot[2]
    if counted > w.size - wanted then return slot[3] end
  end
  return w.last
end

function window.add(w, started, at)
  at = max(at, w.last)
  local slots, width = window.layout(w)
  local current, starts = (at - at % width) / width, (w.size + 1) ^ slots + started
  for _, slot in ipairs(window.slots(w)) do
    if slot[3] > at then starts = starts + slot[2] * (w.size + 1) ^ (current - slot[1]) end
  end
  return {size = w.size, period = w.period, starts = starts, last = at}
end

end
