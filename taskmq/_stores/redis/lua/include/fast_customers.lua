-- The fast path: the rules of customers.lua, for orders within customers.
--
-- Such an order always has lent its first task, so it needs no table: one match checks its state string
-- (LENDING_ORDER in format.lua), and one format writes it. The first task of a new order goes straight to its customer.
--
-- As on the general path, an operation lends tasks last. Until then, `queue.loans` lists them, each with the order's
-- `tag` and the task's ready `member`, `line_2` and `texts`. An enqueue also stores the member under the order's code.
--
-- @export fast_customers

local fast_customers = {}

local add, remove, get_partition = partition_state.add, partition_state.remove, partition_state.get
local settings_in = fast_partitions.settings_in
local stamped_order = {weight = 1, running = 0} -- stands for any order while Clocks.stamp computes its tag

-- Record that an order will lend this task. The order first joins the serving order, which advances the clock.
local function plan_loan(queue, member, line_2, texts)
  stamped_order.tag_priority, queue.wakes = false, queue.wakes + 1
  queue.clocks:stamp(stamped_order, sub(member, 1, 1))
  local loan, loans = {tag = stamped_order.tag, member = member, line_2 = line_2, texts = texts}, queue.loans
  if loans == NONE then queue.loans = {loan, a = nil} else loans[#loans + 1] = loan end
end

-- Port of declaration_when_lent in customers.lua.
local function settings_when_lent(customer, settings)
  local declared = customer.declared or NONE
  return {
    max_running = not (customer.max_running or declared.max_running) and settings.max_running,
    rate = not (customer.rate or declared.rate) and settings.rate
  }
end

-- Add a task to its customer's ready list, and store its order. Returns nil if the general path is needed.
local function lend(queue, tag, member, line_2, texts, customer_state_text)
  local customer = get_partition(queue, texts.customer, customer_state_text)
  if not customer then return nil end
  local score, settings = strict_score(member), settings_in(line_2, texts)
  local score_text = format('%d', score)
  add(queue, 'HSET', queue.keys.flows, texts.partition, as_text.lending_order(tag, score_text, member))
  if settings ~= NONE and customer.exists then settings = settings_when_lent(customer, settings) end
  return fast_partitions.enter(queue, customer, member, score_text, line_2, texts, settings, score)
end

-- ── enqueueing ──

-- Record a new task's settings if its customer exists. Returns nil if the general path is needed.
local function declare(queue, code, settings, state_text)
  local customer = get_partition(queue, code, state_text)
  if not customer or (customer.exists and not fast_partitions.declare(queue, customer, settings)) then return nil end
  if customer.exists then fast_partitions.update(queue, customer) end
  return true
end

-- Add a new task to its order. `text` is the producer's part of its record, and `state_texts` has the state strings
-- that have been read, by code. Returns that part as it must be stored, or nil if the general path is needed.
function fast_customers.add_task(queue, member, score_text, text, line_2, texts, state_texts)
  local order, customer, settings = texts.partition, texts.customer, settings_in(line_2, texts)
  if settings ~= NONE and not declare(queue, customer, settings, state_texts[customer]) then return nil end
  local key, state_text, lent_member = queue.keys.part .. order, state_texts[order], queue.loans[order]
  if state_text == nil then state_text = redis.call('HGET', queue.keys.flows, order) end
  if state_text or lent_member then
    lent_member = lent_member or match(state_text, pattern.LENDING_ORDER)
    if not lent_member or byte(member) > byte(lent_member) then return nil end -- the first byte is the priority
    add(queue, 'ZADD', key, score_text, member)
    add(queue, 'ZADD', queue.keys.behind .. customer, '0', member)
    return text
  end
  if queue.partitions[order] or redis.call('EXISTS', key) == 1 then return nil end
  plan_loan(queue, member, line_2, texts)
  queue.loans[order], queue.flows = member, queue.flows + 1
  return as_text.lent(text, #line_2 + 1)
end

-- Lend the first tasks of the new orders. Returns nil if the general path is needed.
function fast_customers.lend_new_tasks(queue, state_texts)
  local loans = queue.loans
  for i = 1, #loans do
    local loan = loans[i]
    local texts = loan.texts
    if not lend(queue, loan.tag, loan.member, loan.line_2, texts, state_texts[texts.customer]) then return nil end
  end
  return true
end

-- ── settling ──

-- Continue or delete the order of a lent task that has succeeded. Returns nil if the general path is needed.
function fast_customers.end_loan(queue, order, state_text, member)
  if match(state_text or '', pattern.LENDING_ORDER) ~= member then return nil end
  local head = partition_state.read_head(queue.keys.part .. order)
  if head then
    plan_loan(queue, head)
  else
    queue.flows = queue.flows - 1
    remove(queue, 'HDEL', queue.keys.flows, order)
  end
  return true
end

-- Lend the next tasks of the orders that continue, and add their records to an MSET. Returns nil if the general path
-- is needed.
function fast_customers.lend_next_tasks(queue, mset)
  local keys, loans, task_keys, length = queue.keys, queue.loans, {nil}, #mset
  for i = 1, #loans do task_keys[i] = keys.task .. sub(loans[i].member, 12) end
  local records = redis.call('MGET', unpack(task_keys))
  for i = 1, #loans do
    local member, line_2, line_2_end, line_3 = loans[i].member, match(records[i] or '', pattern.LINES_OF_LENDABLE)
    local texts = line_2 and texts_in(line_3) or NONE
    if not (texts.customer and lend(queue, loans[i].tag, member, line_2, texts)) then return nil end
    mset[length + 2 * i - 1] = task_keys[i]
    mset[length + 2 * i] = as_text.lent(records[i], line_2_end)
    remove(queue, 'ZREM', keys.part .. texts.partition, member)
    remove(queue, 'ZREM', keys.behind .. texts.customer, member)
  end
  return true
end
