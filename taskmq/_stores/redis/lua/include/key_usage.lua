-- How much of a limit key is in use, and when it has room. Port of _rules/key_usage.py and _rules/key_rate.py.
--
-- A key has the fields running, booked (the time until which its tokens are taken), windows (by "size,period") and
-- spending (budget.lua). limits.lua reads and writes them. The *terms* of a limit have these fields:
--   label   n, or the string of limit_encoding.py if the limit has a rate, a budget or a cost
--   n       the number of slots, or nil
--   rate    nil, or {burst, interval}, where `interval` is the microseconds per token. A sliding window adds `period`,
--           the `name` of its window, and the `legacy_name` under which version 1.0.0 has stored that
--   budget  nil, or {amount, period}
--   has_cost  whether the task stores a cost in place of n

limits.usage = {NOW = 0, NEVER = 2 ^ 52}
local usage = limits.usage
local NOW, NEVER = usage.NOW, usage.NEVER

local function divide_rounding_up(dividend, divisor)
  dividend = dividend + divisor - 1
  return (dividend - dividend % divisor) / divisor
end

local function parse_rate(count, per, burst)
  local period = burst == 0 and per % 1000 == 1 and per - 1 or nil -- marks a sliding window (queue.py)
  return {
    burst = burst == 0 and count or burst, interval = divide_rounding_up(period or per, count),
    period = period and limits.window.span(count, period),
    name = period and format('%d,%d', count, limits.window.span(count, period)),
    legacy_name = period and format('%d,%d', count, limits.window.legacy_span(count, period))
  }
end

-- Parse a limit's terms, given as a number (n alone) or a string.
local cached_terms, remember_terms = new_cache(200)
function usage.terms(encoded)
  local terms = cached_terms(encoded)
  if terms then return terms end
  if type(encoded) == 'number' then return remember_terms(encoded, {label = int_text(encoded), n = encoded}) end
  local n, count, per, burst, amount, milliseconds = match(encoded, '^(%d+),(%d+),(%d+),(%d+),?(%d*),?(%d*)$')
  return remember_terms(encoded, {
    label = encoded, n = tonumber(n) > 0 and tonumber(n) or nil,
    rate = tonumber(count) > 0 and parse_rate(tonumber(count), tonumber(per), tonumber(burst)) or nil,
    has_cost = amount ~= '',
    budget = (tonumber(amount) or 0) > 0 and {amount = tonumber(amount), period = milliseconds * 1000} or nil
  })
end

-- Return the key's sliding window for this rate, and its name.
local function window_of(key, rate)
  if key.windows[rate.name] then return key.windows[rate.name], rate.name end
  local window = key.windows[rate.legacy_name] or NONE
  return {size = rate.burst, period = rate.period, starts = window.starts or 0, last = window.last or 0}, rate.name
end

-- Return how many tasks the rate lets start now. Other rates can make this negative.
local function count_tokens(key, rate)
  local tokens = rate.burst - divide_rounding_up(max(0, key.booked - now), rate.interval)
  if not rate.period then return tokens end
  local window = window_of(key, rate)
  return min(tokens, now >= window.last and limits.window.tokens(window, now) or 0)
end

-- Return when the rate has tokens for this many tasks.
function usage.tokens_at(key, terms, task_count)
  local rate = terms.rate
  if not rate or count_tokens(key, rate) >= task_count then return NOW end
  if task_count > rate.burst then return NEVER end
  local time = max(now + 1, key.booked - (rate.burst - task_count) * rate.interval)
  return rate.period and max(time, limits.window.room_at(window_of(key, rate), task_count)) or time
end

-- Return when the budget has room for this cost.
function usage.budget_at(key, terms, cost)
  if not terms.budget then return NOW end
  local time = limits.budget.room_at(key.spending, terms.budget, cost) or NEVER
  return time > now and time or NOW
end

-- Return when this many tasks with this total cost may start together.
function usage.room_at(key, terms, task_count, cost)
  if terms.n and key.running + task_count > terms.n then return NEVER end
  return max(usage.tokens_at(key, terms, task_count), usage.budget_at(key, terms, cost))
end

-- Return how many tasks of this cost may start now, but at most `maximum`.
function usage.estimate_starts(key, terms, cost, maximum)
  if terms.n then maximum = min(maximum, terms.n - key.running) end
  if terms.rate then maximum = min(maximum, count_tokens(key, terms.rate)) end
  if terms.budget then
    local unspent = terms.budget.amount - limits.budget.spent(key.spending, terms.budget)
    maximum = min(maximum, floor(unspent / max(1, cost)))
  end
  return max(0, maximum)
end

-- Take a slot, a token if the limit has a rate, and the task's cost if it has a budget.
function usage.start(key, terms, cost)
  local rate = terms.rate
  key.running = key.running + 1
  if rate then key.booked = max(key.booked, now) + rate.interval end
  if rate and rate.period then
    for name, window in pairs(key.windows) do
      if window.last + window.period <= now then key.windows[name] = nil end
    end
    local window, name = window_of(key, rate)
    key.windows[name] = limits.window.add(window, 1, now)
  end
  if terms.budget then limits.budget.charge(key.spending, terms.budget, cost, now) end
end

-- Return the token of a task whose handler was not called.
function usage.return_token(key, rate, claimed_at)
  if key.booked > now and now - claimed_at < rate.burst * rate.interval then
    key.booked = max(now, key.booked - rate.interval)
  end
  local window = rate.period and key.windows[rate.name]
  if not window then return end
  local starts = limits.window.without_start(window, claimed_at)
  key.windows[rate.name] = {size = window.size, period = window.period, starts = starts, last = window.last}
end
