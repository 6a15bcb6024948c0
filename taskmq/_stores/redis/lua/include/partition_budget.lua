-- The budget of a parallel partition. Port of _rules/partition_budget.py, which explains the rule.
--
-- A partition's `budget` is "amount,milliseconds". It is not stored with the partition, because a producer of version
-- 2.0 drops unknown details: it is an operator's (`declared.budget`, in partitions.lua), or else that of the plan.
--
-- spending:<q>  HASH code → its recent charges, as in budget:<key> (budget.lua)

limits.partition_budget = {}
local partition_budget, budget = limits.partition_budget, limits.budget

local cached_terms, remember_terms = new_cache(200)

local function terms_of(partition)
  local terms = cached_terms(partition.budget)
  if terms then return terms end
  local amount, milliseconds = match(partition.budget, '(%d+),(%d+)')
  return remember_terms(partition.budget, {amount = amount + 0, period = milliseconds * 1000})
end

local function spending_of(queue, partition)
  partition.spending = partition.spending
    or budget.parse(redis.call('HGET', queue_key('spending', queue.name), partition.code))
  return partition.spending
end

function partition_budget.clear_spending(partition)
  partition.spending, partition.is_spending_changed = budget.parse(false), true
end

-- Set a partition's `budget` after it has been read, or its operator's settings have changed.
function partition_budget.update(queue, partition)
  local text = partition.declared and partition.declared.budget or queue.plan and queue.plan.budget
  text = not partition.ordered and text ~= '0' and text or nil
  if partition.budget and not text then partition_budget.clear_spending(partition) end
  partition.budget = text
end

-- Return how much of the budget is left, which is negative after an overdraft.
function partition_budget.left(queue, partition)
  local terms = terms_of(partition)
  return terms.amount - budget.spent(spending_of(queue, partition), terms)
end

-- Return when the next task may start, or nil if one may start now.
function partition_budget.opens_at(queue, partition)
  local time = budget.room_at(spending_of(queue, partition), terms_of(partition), 1)
  return time > now and time or nil
end

-- Return the time until which an empty partition is kept for its spending.
function partition_budget.kept_until(queue, partition)
  return budget.kept_until(spending_of(queue, partition))
end

function partition_budget.charge(queue, partition, cost)
  if cost == 0 then return end
  budget.charge(spending_of(queue, partition), terms_of(partition), cost, now)
  partition.is_spending_changed = true
end

-- Replace the estimate of a task by its cost.
function partition_budget.correct(queue, partition, task, cost, claimed_at)
  local estimate = task.texts.terms and task.numbers.slots or 0
  budget.correct(spending_of(queue, partition), terms_of(partition), estimate, cost, claimed_at, claimed_at)
  partition.is_spending_changed = true
end

function partition_budget.save(queue, partition)
  local key, text = queue_key('spending', queue.name), budget.text(partition.spending, 0)
  if text then write('HSET', key, partition.code, text) else write('HDEL', key, partition.code) end
  partition.is_spending_changed = nil
end
