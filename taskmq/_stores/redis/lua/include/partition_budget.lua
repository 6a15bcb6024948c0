-- The budget, the usage and the credit of a customer. Port of _rules/partition_budget.py, which explains the rules.
--
-- A partition's `budget` has the terms of budget_terms or fixed_budget_terms (limit_encoding.py). It is not stored with
-- the partition: it is an operator's (`declared.budget`, in partitions.lua), or else that of the plan. A partition
-- `is_metered` if it has either setting. Any other one has the detail `keeps_usage` while it has a record.
--
-- spending:<q>  HASH code → its recent charges, as in budget:<key> (budget.lua)
-- accounts:<q>  HASH code → the numbers of its account, in the order of the fields of Account and separated by commas

limits.partition_budget = {}
local partition_budget, budget = limits.partition_budget, limits.budget

local DAY, FIRST_RESERVATIONS, RECHECK_DELAY, DEFAULT_COST = 86400000000, 8, 10000000, 1
local SLOT_WIDTH, LAST_DAY, NO_ACCOUNT = DAY / 100, {period = DAY}, '0,0,0,0,0,0,0,0,0,0'
local ACCOUNT_FIELDS = '^(%d+),(%d+),(%d+),(%d+),(%d+),(%d+),(%d+),(%d+),(%d+),(%d+)'

local cached_terms, remember_terms = new_cache(200)

-- Return the terms of a partition's budget, or nil if it has none. Only those of a fixed period have `since`.
local function terms_of(partition)
  local terms = partition.budget and cached_terms(partition.budget)
  if terms or not partition.budget then return terms end
  local amount, milliseconds, since, offset = match(partition.budget, '^(%d+),(%d+),?(%d*),?(.*)$')
  return remember_terms(partition.budget, {
    amount = amount + 0, period = milliseconds * 1000, since = tonumber(since),
    offset = (tonumber(offset) or 0) * 1000000
  })
end

local function parse_account(text)
  local reserved, estimate_count, last_charge, credit, refundable_credit, period_start, period_end, period_total,
    moving_credit, move_id = match(text, ACCOUNT_FIELDS)
  return {
    reserved = reserved + 0, estimate_count = estimate_count + 0, last_charge = last_charge + 0, credit = credit + 0,
    refundable_credit = refundable_credit + 0, period_start = period_start + 0, period_end = period_end + 0,
    period_total = period_total + 0, moving_credit = moving_credit + 0, move_id = move_id + 0
  }
end

local function account_text(account)
  return format('%d,%d,%d,%d,%d,%d,%d,%d,%d,%d', account.reserved, account.estimate_count, account.last_charge,
    account.credit, account.refundable_credit, account.period_start, account.period_end, account.period_total,
    account.moving_credit, account.move_id)
end

local function spending_of(queue, partition)
  partition.spending = partition.spending
    or budget.parse(redis.call('HGET', queue_key('spending', queue.name), partition.code))
  return partition.spending
end

local function account_of(queue, partition)
  if not partition.account then
    partition.stored_account = redis.call('HGET', queue_key('accounts', queue.name), partition.code) or NO_ACCOUNT
    partition.account = parse_account(partition.stored_account)
  end
  return partition.account
end

-- Delete the usage and the credit. Running tasks keep their reservations.
function partition_budget.forget(queue, partition)
  local account = account_of(queue, partition)
  partition.spending, partition.is_spending_changed = budget.parse(false), true
  partition.account, partition.keeps_usage = parse_account(NO_ACCOUNT), nil
  if partition.running > 0 then
    partition.account.reserved, partition.account.estimate_count = account.reserved, account.estimate_count
  end
end

-- Mark a partition whose usage is not counted any more, if it has a record.
function partition_budget.keep_usage(queue, partition)
  local account = account_of(queue, partition)
  partition.keeps_usage = account_text(account) ~= NO_ACCOUNT or spending_of(queue, partition).charges[1] ~= nil or nil
end

-- Set a partition's `budget` after it has been read, or its operator's settings have changed.
function partition_budget.update(queue, partition)
  local text = not partition.ordered and (partition.declared and partition.declared.budget
    or queue.plan and queue.plan.budget)
  if text then
    partition.keeps_usage = nil
  elseif partition.is_metered then
    partition_budget.keep_usage(queue, partition)
  end
  partition.is_metered, partition.budget = text and true or nil, text ~= '0' and text or nil
end

local function has_queue_budget(queue) return queue.plan and queue.plan.budget end

-- Return the cost that a task with these fields reserves, or nil if it reserves the default.
function partition_budget.estimate_of(queue, numbers, texts)
  local cost = texts.terms and limits.usage.terms(texts.terms).has_cost and (numbers.slots or 0)
  return (cost ~= DEFAULT_COST or not has_queue_budget(queue)) and cost or nil
end

-- ── reading ──

local function sum_since(spending, start)
  local total = 0
  for _, charge in ipairs(spending.charges) do
    if charge.at >= start then total = total + charge.amount end
  end
  return total
end

local function spent(queue, partition)
  local terms = terms_of(partition)
  if not (terms and terms.since) then return budget.spent(spending_of(queue, partition), terms or LAST_DAY) end
  local start, account = limits.current_period(terms), account_of(queue, partition)
  return account.period_start == start and account.period_total or sum_since(spending_of(queue, partition), start)
end

local function remaining(queue, partition)
  return max(0, terms_of(partition).amount - spent(queue, partition)) + account_of(queue, partition).credit
end

function partition_budget.default_reservation(queue, partition)
  if not has_queue_budget(queue) then return 0 end
  local last_charge = account_of(queue, partition).last_charge
  return last_charge > 0 and last_charge or math.ceil(terms_of(partition).amount / FIRST_RESERVATIONS)
end

local function reserved(queue, partition)
  if partition.running <= 0 then return 0 end
  local account = account_of(queue, partition)
  local other_count = max(0, partition.running - account.estimate_count)
  return account.reserved + other_count * partition_budget.default_reservation(queue, partition)
end

-- Return how much the tasks of a claim may still reserve. The last one can exceed that.
function partition_budget.allowance(queue, partition)
  return remaining(queue, partition) - reserved(queue, partition)
end

-- Return when the next task may start unless a running one ends, or nil if one may start now.
function partition_budget.opens_at(queue, partition)
  local terms, allowance, reservations = terms_of(partition), remaining(queue, partition), reserved(queue, partition)
  if allowance > reservations then return nil end
  local room_at
  if terms.since then
    room_at = select(2, limits.current_period(terms))
  else
    local needed_amount = allowance > 0 and reservations + 1 - account_of(queue, partition).credit or 1
    room_at = budget.room_at(spending_of(queue, partition), terms, needed_amount)
  end
  if not room_at then return now + RECHECK_DELAY end
  return allowance > 0 and min(room_at, now + RECHECK_DELAY) or room_at
end

-- Return whether the partition must be kept for a credit or for its move.
function partition_budget.has_credit(queue, partition)
  local account = account_of(queue, partition)
  return account.credit > 0 or account.move_id > 0
end

-- Return the time until which an empty partition is kept for its charges.
function partition_budget.kept_until(queue, partition)
  local account = account_of(queue, partition)
  return max(budget.kept_until(spending_of(queue, partition)), account.period_total > 0 and account.period_end or 0)
end

-- ── changing; the caller must touch the partition ──

-- Reserve the estimate of a task that is about to be counted as running.
function partition_budget.reserve(queue, partition, task)
  local account, estimate = account_of(queue, partition), partition_budget.estimate_of(queue, task.numbers, task.texts)
  if partition.running <= 0 then account.reserved, account.estimate_count = 0, 0 end -- 3.0 has ended the last task
  if estimate then
    account.reserved, account.estimate_count = account.reserved + estimate, account.estimate_count + 1
  end
end

-- Release the reservation of a task that no longer counts as running.
function partition_budget.release(queue, partition, task)
  local account, estimate = account_of(queue, partition), partition_budget.estimate_of(queue, task.numbers, task.texts)
  if partition.running <= 0 then
    account.reserved, account.estimate_count = 0, 0
  elseif estimate then
    account.reserved, account.estimate_count = max(0, account.reserved - estimate), max(0, account.estimate_count - 1)
  end
end

-- Let the counter count the current period of a fixed plan.
function partition_budget.follow_period(queue, partition)
  local terms = terms_of(partition)
  if not (terms and terms.since) then return end
  local account = account_of(queue, partition)
  account.period_total = spent(queue, partition)
  account.period_start, account.period_end = limits.current_period(terms)
end

local function slot_of(time) return time - time % SLOT_WIDTH end

local function list_charge(spending, terms, period_start, amount)
  local charges = spending.charges
  if terms and not terms.since then
    spending.period = terms.period
    budget.charge(spending, terms, amount, now)
    return budget.prune(spending)
  end
  spending.period = DAY
  local last, previous = charges[#charges], charges[#charges - 1]
  if last and last.at >= period_start and slot_of(last.at) == slot_of(now) then
    last.amount = last.amount + amount
    return
  end
  if previous and last.at < period_start and slot_of(previous.at) == slot_of(last.at) then
    previous.amount, charges[#charges] = previous.amount + last.amount, nil
  end
  charges[#charges + 1] = {at = now, amount = amount}
end

local function refund(account, charges, amount, overdraft)
  local to_credit = min(account.refundable_credit, max(0, amount - overdraft))
  account.credit, account.refundable_credit = account.credit + to_credit, account.refundable_credit - to_credit
  amount = amount - to_credit
  account.period_total = max(0, account.period_total - amount)
  while amount > 0 and charges[1] do
    local last = charges[#charges]
    local part = min(amount, last.amount)
    amount, last.amount = amount - part, last.amount - part
    if last.amount == 0 then charges[#charges] = nil end
  end
end

-- Take a cost from the rest of the budget, and then from the credit. A negative amount is a refund.
function partition_budget.charge(queue, partition, amount)
  if amount == 0 then return end
  partition_budget.follow_period(queue, partition)
  local account, spending, terms = account_of(queue, partition), spending_of(queue, partition), terms_of(partition)
  local unspent = terms and terms.amount - spent(queue, partition)
  partition.is_spending_changed = true
  if amount < 0 then return refund(account, spending.charges, -amount, max(0, -(unspent or 0))) end
  local budget_left = unspent and max(0, unspent) or amount
  local from_credit = min(account.credit, max(0, amount - budget_left))
  account.last_charge, account.credit = amount, account.credit - from_credit
  account.refundable_credit = from_credit + (budget_left > 0 and 0 or account.refundable_credit)
  amount = amount - from_credit
  if amount == 0 then return end
  if now < account.period_end then account.period_total = account.period_total + amount end
  list_charge(spending, terms, account.period_start, amount)
end

function partition_budget.add_credit(queue, partition, amount)
  local account = account_of(queue, partition)
  account.credit = max(0, account.credit + amount)
end

-- Set the credit aside for another store, unless an interrupted move has done that.
function partition_budget.begin_move(queue, partition)
  local account = account_of(queue, partition)
  if account.move_id == 0 then account.moving_credit, account.credit, account.move_id = account.credit, 0, now end
end

-- Delete the usage that another store has got. A credit that was added meanwhile stays for the next move.
function partition_budget.finish_move(queue, partition)
  local credit = account_of(queue, partition).credit
  partition_budget.forget(queue, partition)
  partition.account.credit = credit
end

-- Add the usage that the customer has had in another store, given in its stored forms.
function partition_budget.merge(queue, partition, spending_text, stored_account)
  partition_budget.follow_period(queue, partition)
  local own_account, own_spending = account_of(queue, partition), spending_of(queue, partition)
  local account, spending = parse_account(stored_account), budget.parse(spending_text)
  own_account.credit = own_account.credit + account.moving_credit
  if own_account.last_charge == 0 then own_account.last_charge = account.last_charge end
  if account.period_end > now and own_account.period_end <= now then
    own_account.period_start, own_account.period_end = account.period_start, account.period_end
    own_account.period_total = sum_since(own_spending, account.period_start)
  end
  if own_account.period_end > now then
    local is_same_period = own_account.period_start == account.period_start
    own_account.period_total = own_account.period_total
      + (is_same_period and account.period_total or sum_since(spending, own_account.period_start))
  end
  for _, charge in ipairs(spending.charges) do own_spending.charges[#own_spending.charges + 1] = charge end
  table.sort(own_spending.charges, function(first, second) return first.at < second.at end)
  own_spending.period, partition.is_spending_changed = max(own_spending.period, spending.period), true
end

-- Write the parts of a partition's usage that have changed.
function partition_budget.save(queue, partition)
  if partition.is_spending_changed then
    local key, text = queue_key('spending', queue.name), budget.text(partition.spending, 0)
    if text then write('HSET', key, partition.code, text) else write('HDEL', key, partition.code) end
    partition.is_spending_changed = nil
  end
  local key, text = queue_key('accounts', queue.name), account_text(partition.account)
  if text == partition.stored_account then return end
  if text == NO_ACCOUNT then write('HDEL', key, partition.code) else write('HSET', key, partition.code, text) end
  partition.stored_account = text
end

-- ── the cost of a run; port of _model/cost.py ──

local RUN_COST = '(%d+),(%d+),(%d+),(%d+),(%-?%d+)'

-- Return what a task's key and its customer pay for the numbers of a RunCost at the start of this text.
function partition_budget.amounts(task, text)
  local key_amount, key_estimates, repeated_amount, customer_amount, customer_estimates = match(text, RUN_COST)
  local estimate = limits.estimate_of(task)
  return key_amount + key_estimates * estimate + min(repeated_amount + 0, estimate),
    customer_amount + customer_estimates * estimate
end

-- Return the numbers of the cost that a task has stored in its current run, if any. Port of _rules/run_cost.py.
function partition_budget.stored_cost(task)
  local record = redis.call('HGET', shared_prefix .. 'values:' .. task.id, 'task:cost')
  local epoch, text = match(record or '', '^{"value":%[(%d+),%[([%d,%-]+)%]')
  return tonumber(epoch) == task.epoch and match(text, RUN_COST) and text or nil
end
