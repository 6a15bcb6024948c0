-- Orders within customers. _stores/common/customers.py has the rules.
--
-- A task's `customer` is the code of a parallel partition. While its order has lent it, the task has the number `lent`,
-- and is the order's only running task. The order of such a task has the flag `has_customers` (format.lua).
--
-- behind:<len>:<q>:<code>  ZSET of the ready members of a customer's tasks that are in their orders' ready lists.
--                          Only listings read it

-- Return the order of a task that is lent, or nil.
local function lending_order(queue, task)
  if not task.numbers.lent then return nil end
  local order = get_partition(queue, task.texts.partition)
  return order.run[1] and order.run[1][2] == ready_member(task) and order or nil
end

-- Let an order continue after its lent task has left the customer without running.
function customers.end_loan(queue, task)
  local order = lending_order(queue, task)
  set(task, 'lent', nil)
  change(task)
  if order then
    ordered.drop_running(order, ready_member(task))
    touch(queue, order)
    customers.note_change(queue, order)
  end
end

-- Make a running task that is lent a running task of its order. With `blocked_until`, also block its customer.
function customers.take_back(queue, task, blocked_until)
  if not task.numbers.lent then return end
  local customer = get_partition(queue, task.texts.customer)
  set(task, 'lent', nil)
  customer.running = max(0, customer.running - 1)
  partition_settings.end_run(queue, customer, task)
  if blocked_until then block(queue, customer, blocked_until, task.seq) end
  if customer.exists then update_eligibility(queue, customer) end
end

-- Return the task that an order has lent, if it is still waiting.
local function waiting_loan(order)
  local task = order.has_customers and order.run[1] and load_task(id_in(order.run[1][2]))
  return task and task.numbers.lent and task.state ~= 'R' and task or nil
end

-- Return an order's lent task to the order's ready list, if it is still waiting.
function customers.recall(queue, order)
  local task = waiting_loan(order)
  if not task then return end
  local customer = get_partition(queue, task.texts.customer)
  drop(queue, task, customer)
  update_eligibility(queue, customer)
  make_ready(queue, task, order)
end

local function must_recall(queue, order)
  local member, score = zfirst(order.line)
  local is_displaced = member and order.run[1] and sorts_before(score, member, order.run[1][1], order.run[1][2])
  if not (is_displaced or stopped(order)) then return false end
  local task = waiting_loan(order)
  return task and (stopped(order) or not task.numbers.keeps_partition)
end

-- Record the settings of a task that has become due, if its customer exists. `settings` replaces the task's own.
function customers.declare(queue, task, settings)
  if not (task.numbers.weight or task.numbers.max_running or task.texts.partition_rate) then return end
  local customer = get_partition(queue, task.texts.customer)
  if not customer.exists then return end
  if settings then
    partition_settings.declare(queue, customer, settings, settings.rate)
  else
    partition_settings.declare(queue, customer, task.numbers, task.texts.partition_rate)
  end
  update_eligibility(queue, customer)
end

local function lend(queue, order)
  local task = load_task(id_in(zfirst(order.line)))
  if not (task and task.texts.customer) then return end
  leave(queue, task, order)
  ordered.add_running(order, ready_score(queue, task), ready_member(task))
  set(task, 'lent', 1)
  enter(queue, task, partition_settings.late_declaration(get_partition(queue, task.texts.customer), task))
end

-- Lend and recall the heads of the orders that this call has changed.
function customers.lend_heads(queue)
  local orders = queue.changed_orders
  if not orders then return end
  for i = 1, #orders do
    local order = orders[i]
    if order.exists then
      if must_recall(queue, order) then customers.recall(queue, order) end
      if is_eligible(queue, order) then lend(queue, order) end
      update_eligibility(queue, order)
    end
    order.is_changed_order = nil
  end
  queue.changed_orders = nil
end
