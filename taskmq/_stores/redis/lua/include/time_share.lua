-- The tags of a queue with share="time". Port of _rules/time_share.py, which explains the rule. details.lua stores the
-- durations. A flow is `queue.plain`, a partition, or a claim's view of a partition.
--
-- @export time_share

local START_COST, SCARCE_START_COST, DEFAULT_DEPOSIT, OVERDUE_TASKS = 1000, 10000000, 30000000, 4
local MAX_CREDIT, MAX_DEBT, DEBT_LIFETIME, MAX_LEAD = 600000000, 2 ^ 32, 60000000, 2 ^ 40
local MAX_FIRST_STEP, INSTALMENT_DIVISOR, MAX_INSTALMENTS = 5000000, 4, 4

local time_share = {MAX_LEAD = MAX_LEAD}

local function new_durations() return {last_duration = 0, measured_at = 0, instalments = {}, accounts = {}} end

-- Return `queue.plain` with its durations and its number of running tasks.
function time_share.unpartitioned(queue)
  local flow = details.of(queue, queue.plain)
  flow.durations, flow.running = flow.durations or new_durations(), flow.running or 0
  return flow
end

-- Forget the time that the unpartitioned tasks have used.
function time_share.reset(queue)
  local flow = details.of(queue, queue.plain)
  flow.durations, flow.running, flow.at_rate_until = nil, nil, nil
end

-- Record that a claim has used up the queue's rate.
function time_share.record_last_token(queue, next_token_at)
  local refill_time = queue.burst * math.ceil(queue.token_cost / queue.rate)
  time_share.unpartitioned(queue).at_rate_until = next_token_at + floor(refill_time / 2)
end

-- The fast path may have read the time into the queue.
local function is_at_rate(queue)
  return now < (queue.at_rate_until or details.of(queue, queue.plain).at_rate_until or 0)
end

-- Return an account within its bounds. A missing one begins at the clock, or at a tag from another rule.
local function account_of(durations, priority, clock, tag)
  local account = durations.accounts[priority]
  if not account or account < clock - MAX_LEAD then return max(clock, tag or 0) end
  if account < clock - MAX_CREDIT then return clock - MAX_CREDIT end
  return account > clock + MAX_DEBT and clock + MAX_DEBT or account
end

-- Return the time until which an empty partition is kept.
function time_share.kept_until(flow)
  local durations = flow.durations
  return durations and durations.last_duration > 0 and durations.measured_at + DEBT_LIFETIME or 0
end

-- Return the tag of a waiting flow.
function time_share.tag(queue, flow, priority, clock, running_count)
  local durations = flow.durations
  if not durations then return clock end
  local deposit = durations.last_duration
  if running_count == 0 or is_at_rate(queue) then
    deposit = 0
  elseif deposit == 0 or running_count * (now - durations.measured_at) > OVERDUE_TASKS * deposit then
    deposit = max(deposit, DEFAULT_DEPOSIT)
  end
  local tag = account_of(durations, priority, clock)
  if deposit > 0 then tag = tag + floor(running_count * deposit / flow.weight) end
  return tag < clock and clock or tag > clock + MAX_LEAD and clock + MAX_LEAD or tag
end

-- End the debts of a flow that was not waiting, if it has run nothing for a minute.
function time_share.end_idle_debts(flow)
  if flow.durations and flow.running == 0 and time_share.kept_until(flow) <= now then
    flow.durations.accounts, flow.durations.last_duration = {}, 0
  end
end

-- Raise the account of a flow that was not waiting at this priority to the clock.
function time_share.end_credit(durations, priority, clock)
  if durations then durations.accounts[priority] = max(clock, account_of(durations, priority, clock)) end
end

-- ── limit keys ──

-- Return the terms (key_usage.lua) of a task's limit, if flows share the time of its slots.
local function timed_terms(texts)
  if not texts.terms then return texts.limit and NONE end
  local terms = limits.usage.terms(texts.terms)
  return terms.n and not terms.budget and terms
end

local function current_instalments(flow)
  local durations = flow.durations
  return durations and now < durations.measured_at + MAX_DEBT and durations.instalments or {}
end

-- Return the amount of an instalment, and its position if it exists.
local function find_instalment(instalments, name)
  for position, instalment in ipairs(instalments) do
    if instalment.name == name then return instalment.amount, position end
  end
  return 0
end

local function add_to_instalment(instalments, name, duration)
  local amount, position = find_instalment(instalments, name)
  if position or #instalments == MAX_INSTALMENTS then table.remove(instalments, position or 1) end
  table.insert(instalments, {name = name, amount = amount + floor((duration - amount) / INSTALMENT_DIVISOR)})
end

-- Return the weight of a flow's lane at the limit key of a task with these strings and this priority.
function time_share.weight_at_key(queue, flow, texts, priority)
  local terms = queue.share == 'time' and timed_terms(texts)
  if not terms then return flow.weight end
  local name = (queue.aging > 0 and '0' or priority) .. ' ' .. texts.limit
  local amount = find_instalment(current_instalments(details.of(queue, flow)), name)
  local token_time = terms.rate and terms.n * terms.rate.interval or 0
  return flow.weight * MAX_DEBT / min(MAX_DEBT, max(START_COST, amount, token_time))
end

-- ── charges ──

-- Charge a start that `flow.running` does not include yet, and return the new clock.
function time_share.record_start(queue, flow, priority, clock, tag)
  if not flow.durations then
    flow.durations = new_durations()
    flow.durations.accounts[priority] = tag
  end
  local durations = flow.durations
  durations.instalments = current_instalments(flow)
  if flow.running == 0 then durations.measured_at = now end
  local account = account_of(durations, priority, clock, tag)
  durations.accounts[priority] = account + floor((is_at_rate(queue) and SCARCE_START_COST or START_COST) / flow.weight)
  return max(clock, account)
end

-- Charge an attempt, and return the new clock. `duration` may be nil, and `texts` are the task's strings.
function time_share.record_end(queue, flow, priority, clock, duration, texts)
  flow.durations = flow.durations or new_durations()
  local durations = flow.durations
  local account, is_first = account_of(durations, priority, clock), durations.last_duration == 0
  durations.measured_at, durations.accounts[priority] = now, account
  if not duration then return clock end
  duration = min(max(START_COST, duration), MAX_DEBT)
  if timed_terms(texts) then add_to_instalment(durations.instalments, priority .. ' ' .. texts.limit, duration) end
  local charge = is_at_rate(queue) and 0 or floor((duration - START_COST) / flow.weight)
  durations.last_duration, durations.accounts[priority] = duration, account + charge
  return is_first and max(clock, account + min(floor(charge / 2), MAX_FIRST_STEP)) or clock
end
