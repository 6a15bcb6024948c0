-- The fixed periods of a customer's budget. Port of _rules/fixed_periods.py.
--
-- The terms of such a budget have `since`, its `offset` from UTC, and a `period`, which is 0 for a month. All are in
-- microseconds. Months are counted from March of the year 0, so that a leap day is the last day of a year.

local DAY, DAYS_BEFORE_1970 = 86400000000, 719468

-- Return the first day of a month, counted from 1970.
local function first_day(month_number)
  local year, month = floor(month_number / 12), month_number % 12
  local leap_days = floor(year / 4) - floor(year / 100) + floor(year / 400)
  return 365 * year + leap_days + floor((153 * month + 2) / 5) - DAYS_BEFORE_1970
end

local function month_of(day)
  local month_number = floor((day + DAYS_BEFORE_1970) / 30.436875) + 1 -- the average length of a month
  while first_day(month_number) > day do month_number = month_number - 1 end
  return month_number
end

local function day_of(time) return (time - time % DAY) / DAY end

-- Return when a period begins in this month.
local function start_in_month(terms, month_number)
  local local_since = terms.since + terms.offset
  local since_day = day_of(local_since)
  local day = min(first_day(month_number) + since_day - first_day(month_of(since_day)), first_day(month_number + 1) - 1)
  return day * DAY + local_since % DAY - terms.offset
end

-- Return the start and the end of the current period. The terms are cached across calls, and keep the result.
function limits.current_period(terms)
  if terms.period > 0 then
    local start = now - (now - terms.since) % terms.period
    return start, start + terms.period
  end
  if not terms.month_start or now < terms.month_start or now >= terms.month_end then
    local month_number = month_of(day_of(now + terms.offset))
    if start_in_month(terms, month_number) > now then month_number = month_number - 1 end
    terms.month_start, terms.month_end = start_in_month(terms, month_number), start_in_month(terms, month_number + 1)
  end
  return terms.month_start, terms.month_end
end
