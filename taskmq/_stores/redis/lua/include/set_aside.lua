-- Setting aside the tasks that no live worker can run. _rules/set_aside.py has the rule.
--
-- aside:<q>  "time handler\0version\n" for each handler, with the time at which the delays of its tasks end
--
-- @export set_aside

local set_aside = {}

local DELAY, MAX_SET_ASIDE = 86400000007, 100

function set_aside.has_tasks(name) return redis.call('EXISTS', queue_key('aside', name)) == 1 end

local function read_delays(queue)
  local delays = {}
  for time, label in gmatch(redis.call('GET', queue_key('aside', queue.name)) or '', '(%d+) ([^\n]*)\n') do
    delays[label] = tonumber(time)
  end
  return delays
end

local function write_delays(queue, delays)
  local lines, key = {}, queue_key('aside', queue.name)
  for label, time in pairs(delays) do lines[#lines + 1] = int_text(time) .. ' ' .. label .. '\n' end
  table.sort(lines, bytes_precede)
  if lines[1] then write('SET', key, concat(lines)) else write('DEL', key) end
end

local function delay_end(queue, delays, label)
  if (delays[label] or 0) <= now then
    local time = now + DELAY
    for _, other_time in pairs(delays) do time = max(time, other_time + 1) end
    delays[label] = time
    write_delays(queue, delays)
  end
  return delays[label]
end

-- Return one batch of the tasks and orders that wait until this time. Returns the size of the batch.
local function return_tasks(queue, time)
  if time <= now then return 0 end
  local retries, blocks, score = queue_set(queue, 'retries'), queue_set(queue, 'blocks'), int_text(time)
  local task_members = redis.call('ZRANGEBYSCORE', retries.key, score, score, 'LIMIT', '0', int_text(BATCH))
  local block_members = redis.call('ZRANGEBYSCORE', blocks.key, score, score, 'LIMIT', '0', int_text(BATCH))
  for _, member in ipairs(task_members) do
    local task = load_task(id_in(member))
    zrem(retries, member)
    if task and task.state == 'A' then
      set(task, 'retry_at', now)
      enter_due(queue, task, member, true)
    end
  end
  for _, member in ipairs(block_members) do
    local order = blocked_partition(queue, member)
    if order.blocked_until == time then
      zrem(blocks, member)
      free_due(queue, order)
    end
  end
  customers.lend_heads(queue)
  return max(#task_members, #block_members)
end

-- Return the codes of the first eligible partitions whose heads have these specs, in sort order.
local function hidden_codes(queue, labels_by_spec)
  sync(queue)
  local codes = {}
  for member in walk(sets_of_specs(queue, 'turns', labels_by_spec), 1, MAX_SET_ASIDE) do
    codes[#codes + 1] = code_in_turn(queue.aging > 0, member)
    if #codes == MAX_SET_ASIDE then break end
  end
  table.sort(codes, bytes_precede)
  return codes
end

local function delay_first_tasks(queue, partition, depth, labels_by_spec, delays)
  local entries, ids = walk({partition.line}, depth, depth), {}
  for _ = 1, depth do
    local member = entries()
    if member and labels_by_spec[spec_in(member)] then ids[#ids + 1] = id_in(member) end
  end
  load_tasks(ids)
  for _, id in ipairs(ids) do
    local task = load_task(id)
    local time = task and delay_end(queue, delays, labels_by_spec[task.spec])
    if task and (partition.ordered or task.numbers.lent) then
      local order = get_partition(queue, task.texts.partition)
      block(queue, order, time, Clocks.IDLE_BLOCK)
      update_eligibility(queue, order)
    elseif task then
      drop(queue, task, partition)
      set(task, 'retry_at', time)
      partition.aside = partition.aside + 1
      wait_until(queue, task, 'A', time)
    end
  end
  update_eligibility(queue, partition)
  return #ids > 0
end

-- Keep this claim from taking the tasks of a handler.
local function exclude(queue, label)
  local runs = {}
  for spec, name in pairs(spec_names(queue)) do
    if sub(name, 1, -3) ~= label then runs[spec] = not queue.runs or queue.runs[spec] end
  end
  queue.runs = runs
end

local function is_set_aside(queue, named_handlers, label)
  return named_handlers[label .. '\0' .. queue.name] or (not queue.paused and handler_pauses.covers(label))
end

-- Return one batch of tasks. The arguments are those of `update`. Returns whether more remain, and the delays.
-- The claim takes no task of a handler until all have returned, so that none passes another.
function set_aside.return_tasks(queue, named_handlers, are_excluded)
  local delays, returned_labels, has_more = read_delays(queue), {}, false
  for label in pairs(delays) do
    local is_returned = (are_excluded or named_handlers[label]) and not is_set_aside(queue, named_handlers, label)
    if is_returned then returned_labels[#returned_labels + 1] = label end
  end
  table.sort(returned_labels, bytes_precede)
  for _, label in ipairs(returned_labels) do
    has_more = has_more or return_tasks(queue, delays[label]) == BATCH
    if has_more then
      exclude(queue, label)
    else
      delays[label] = nil
      write_delays(queue, delays)
    end
  end
  return has_more, delays
end

-- Set aside and return one batch of tasks. `named_handlers` is the set of the handlers among the arguments of
-- claim.lua, which the claim excludes if `are_excluded`. Returns whether the claim must be repeated.
function set_aside.update(queue, named_handlers, are_excluded)
  if queue.flows == 0 then return false end
  local sets_aside = named_handlers.sets_aside or handler_pauses.names() ~= NONE
  if not (sets_aside or set_aside.has_tasks(queue.name)) then return false end
  local labels_by_spec, has_more, delays = {}, set_aside.return_tasks(queue, named_handlers, are_excluded)
  for spec, name in pairs(sets_aside and spec_names(queue) or NONE) do
    local label = sub(name, 1, -3) -- without the flag for a limit
    if is_set_aside(queue, named_handlers, label) then labels_by_spec[spec] = label end
  end
  local codes = next(labels_by_spec) and hidden_codes(queue, labels_by_spec) or NONE
  for _, code in ipairs(codes) do
    local partition = get_partition(queue, code)
    local depth = partition.ordered and 1 or max(1, floor(MAX_SET_ASIDE / #codes))
    has_more = delay_first_tasks(queue, partition, depth, labels_by_spec, delays) or has_more
  end
  customers.lend_heads(queue)
  release_missed_slots(queue)
  return has_more
end

-- Return the set of the handlers in ARGV[from] to ARGV[last], and in its field `sets_aside` whether any has a queue.
function set_aside.named_handlers(ARGV, from, last)
  if last < from then return NONE end
  local handlers = {}
  for i = from, last do handlers[ARGV[i]] = true end
  handlers.sets_aside = match(ARGV[last], '%z.*%z') ~= nil
  return handlers
end
