-- The rate of a parallel partition. Port of _rules/partition_rate.py, which explains the rule.
--
-- A partition's `rate` is the terms of a limit (limit_encoding.py). Its `rate_usage` has the fields `booked` and
-- `windows` of a limit key (key_usage.lua), `parking_booked`, `rationed_until`, `deferred` and `deferred_until`.
-- details.lua stores both.

limits.partition_rate = {}
local partition_rate, usage = limits.partition_rate, limits.usage

local RATIONING_TIME, MAX_DEFERRED, DAY = 60000000, 1000, 86400000000
local MAX_DEFERRAL, ENTRY_LENGTH = 30 * DAY, 9

local function usage_of(partition)
  partition.rate_usage = partition.rate_usage or {running = 0, booked = 0, parking_booked = 0, windows = {}}
  return partition.rate_usage
end

local function parking_bucket(partition)
  return {running = 0, booked = usage_of(partition).parking_booked, windows = NONE}
end

function partition_rate.tokens(partition)
  return usage.estimate_starts(usage_of(partition), usage.terms(partition.rate), 0, usage.NEVER)
end

local function is_rationed(partition) return now < (usage_of(partition).rationed_until or 0) end

-- Return how many tasks may be parked, or nil for any number.
function partition_rate.parking_tokens(partition)
  if not is_rationed(partition) then return nil end
  return usage.estimate_starts(parking_bucket(partition), usage.terms(partition.rate), 0, usage.NEVER)
end

-- Return when the next task may start, or nil if one may start now.
function partition_rate.opens_at(partition)
  local time = usage.tokens_at(usage_of(partition), usage.terms(partition.rate), 1)
  return time ~= usage.NOW and time or nil
end

function partition_rate.parking_opens_at(partition)
  local time = usage.tokens_at(parking_bucket(partition), usage.terms(partition.rate), 1)
  return min(usage_of(partition).rationed_until, time)
end

-- Record that a key has returned a parked task.
function partition_rate.count_return(partition)
  local opens_at = partition_rate.opens_at(partition)
  if opens_at then usage_of(partition).rationed_until = opens_at + RATIONING_TIME end
end

function partition_rate.count_claim(partition, start_count, parked_count)
  local rate_usage, terms = usage_of(partition), usage.terms(partition.rate)
  rate_usage.booked = max(rate_usage.booked, now)
  for _ = 1, start_count do usage.start(rate_usage, terms, 0) end
  if not is_rationed(partition) then return end
  rate_usage.rationed_until = min(rate_usage.rationed_until, now + RATIONING_TIME)
  rate_usage.parking_booked = max(rate_usage.parking_booked, now) + parked_count * terms.rate.interval
end

function partition_rate.return_token(partition, claimed_at)
  usage.return_token(usage_of(partition), usage.terms(partition.rate).rate, claimed_at)
end

-- Return the offset of a task's seq among those that take no token, or nil.
function partition_rate.find_deferred(partition, seq_text)
  local deferred = partition.rate_usage and partition.rate_usage.deferred
  return deferred and find(deferred, seq_text .. ',', 1, true)
end

function partition_rate.remove_deferral(partition, seq_text)
  local offset, rate_usage = partition_rate.find_deferred(partition, seq_text), partition.rate_usage
  if not offset then return end
  rate_usage.deferred = sub(rate_usage.deferred, 1, offset - 1) .. sub(rate_usage.deferred, offset + ENTRY_LENGTH)
  if rate_usage.deferred == '' then rate_usage.deferred, rate_usage.deferred_until = nil, nil end
end

function partition_rate.add_deferral(partition, seq_text, delay)
  local rate_usage = usage_of(partition)
  local kept_until = max(rate_usage.deferred_until or 0, now + min(delay, MAX_DEFERRAL) + DAY)
  partition_rate.remove_deferral(partition, seq_text)
  rate_usage.deferred = sub((rate_usage.deferred or '') .. seq_text .. ',', -MAX_DEFERRED * ENTRY_LENGTH)
  rate_usage.deferred_until = kept_until
end

local function is_newer(window, other)
  if window.last ~= other.last then return window.last > other.last end
  return window.size > other.size or (window.size == other.size and window.period > other.period)
end

-- Give the window of a rate the starts of a former rate's window, and return it. Return nil if it is up to date.
local function renew_window(windows, rate)
  local name, newest = rate.name, nil
  for _, window in pairs(windows) do
    if not newest or is_newer(window, newest) then newest = window end
  end
  if not newest or newest.last + newest.period <= now or (windows[name] or NONE).last == newest.last then return nil end
  windows[name] = limits.window.with_starts_of({size = rate.burst, period = rate.period, starts = 0, last = 0}, newest)
  return windows[name]
end

-- Count the starts of a former window, and drop the bookings beyond an empty bucket of the current rate.
function partition_rate.adapt(partition)
  local rate_usage, rate = usage_of(partition), usage.terms(partition.rate).rate
  local window = rate.period and renew_window(rate_usage.windows, rate)
  local latest = now + (rate.burst - (window and limits.window.tokens(window, now) or 0)) * rate.interval
  rate_usage.booked, rate_usage.parking_booked = min(rate_usage.booked, latest), min(rate_usage.parking_booked, latest)
  if rate_usage.deferred and rate_usage.deferred_until <= now then
    rate_usage.deferred, rate_usage.deferred_until = nil, nil
  end
end

-- Return the time until which an empty partition is kept, for its past starts, its deferred tasks or its debt.
function partition_rate.kept_until(partition)
  local time, rate_usage = time_share.kept_until(partition), partition.rate_usage
  if not rate_usage then return time end
  for _, window in pairs(rate_usage.windows) do time = max(time, window.last + window.period) end
  return max(time, rate_usage.booked, rate_usage.deferred_until or 0)
end
