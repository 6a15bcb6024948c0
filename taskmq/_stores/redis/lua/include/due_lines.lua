-- Two indexes of delayed:<q>, which find due tasks behind a flood. sql/statements/due_lines.py explains the terms.
--
-- duelines:<q>   ZSET of "priority period customer \0 due id order", without the spaces. All scores are 0
-- dueorders:<q>  ZSET of "order \0 priority due id", likewise. `due` is the due time and the seq
-- dueturns:<q>   HASH priority → the position in duelines:<q> at which the next claim continues
--
-- Version 1.4 neither adds nor removes entries. An entry therefore counts only if its task agrees, and ordered tasks
-- get turns only while `is_complete` holds, because they could otherwise pass a task that has no entry.
--
-- @export due_lines

local due_lines = {}

local PERIOD, UNKNOWN = 2 ^ 24, 8000000000000000 -- sql/constants.py, state.py
local PAGE_SIZE, MAX_PAGES = 8, 4

local function period_text(time) return format('%08x', floor(time / PERIOD)) end
local function time_text(time) return period_text(time) .. format('%06x', time % PERIOD) end
local function time_in(entry) return tonumber(sub(entry, 1, 8), 16) * PERIOD + tonumber(sub(entry, 9, 14), 16) end
local function end_of_due(priority) return '(' .. priority .. period_text(now + PERIOD) end

-- Return the code of a task's order, or "".
local function order_of(task) return byte(task.texts.partition or '') == 33 and task.texts.partition or '' end

-- Return a workflow's index of waiting steps (steps.lua), and the beginning of its members for a task's order.
local function steps_of(workflow_id, queue, task)
  return zset(shared_prefix .. 'steporders:' .. workflow_id), queue.name .. '\0' .. order_of(task) .. '\0'
end

-- Call zadd or zrem for the entries of a delayed task.
function due_lines.change(queue, task, add_or_remove)
  local due, priority, order = available_at(task), int_text(task.priority), order_of(task)
  if due >= UNKNOWN and order ~= '' and not slot_name then
    local index, prefix = steps_of(sub(task.id, 1, 26), queue, task)
    add_or_remove(index, prefix .. time_text(due - UNKNOWN) .. sub(task.id, 27), 0)
  end
  if due >= UNKNOWN then return end
  local entry, customer = time_text(due) .. task.seq .. task.id, task.texts.customer or task.texts.partition or ''
  add_or_remove(queue_set(queue, 'duelines'), priority .. sub(entry, 1, 8) .. customer .. '\0' .. entry .. order, 0)
  if order ~= '' then add_or_remove(queue_set(queue, 'dueorders'), order .. '\0' .. priority .. entry, 0) end
end

-- Return the task of an entry ("due id"), unless the entry is stale.
local function task_of(entry)
  local task = load_task(sub(entry, 23))
  return task and task.state == 'D' and task.seq == sub(entry, 15, 22) and task or nil
end

-- Return the first `size` members of a range that this call has not removed.
local function range(index, from, to, size)
  local members = {}
  repeat
    local page = redis.call('ZRANGEBYLEX', index.key, from, to, 'LIMIT', '0', int_text(PAGE_SIZE))
    for i = 1, #page do
      if #members < size and not index.removed[page[i]] then members[#members + 1] = page[i] end
    end
    from = page[PAGE_SIZE] and '(' .. page[PAGE_SIZE]
  until not from or #members == size
  return members
end

-- Return whether the index has as many entries as there are delayed tasks, up to the end of this period.
local function is_complete(queue)
  if not queue.unindexed_count then
    local period_end, key = (floor(now / PERIOD) + 1) * PERIOD, queue_set(queue, 'duelines').key
    local n = redis.call('ZCOUNT', queue_set(queue, 'delayed').key, '-inf', '(' .. int_text(period_end))
    for priority = 0, 9 do n = n - redis.call('ZLEXCOUNT', key, '[' .. priority, end_of_due(priority)) end
    queue.unindexed_count = n
  end
  return queue.unindexed_count == 0
end

-- Return the due tasks with the next priority in an order, and where the following priority begins. Of the tasks with
-- one due time, the first sorts before the others, so these may be omitted. The third result is true if more are due.
local function due_tasks_at_priority(index, order, from)
  local due_tasks, to, priority = {}, '(' .. order .. '\1', nil
  for _ = 1, MAX_PAGES do
    local page, entry = range(index, from, to, PAGE_SIZE), nil
    priority = priority or page[1] and sub(page[1], #order + 2, #order + 2)
    if not priority then return due_tasks end
    local prefix = order .. '\0' .. priority
    for i = 1, PAGE_SIZE do
      entry = page[i] and sub(page[i], 1, #prefix) == prefix and sub(page[i], #prefix + 1)
      if not entry or time_in(entry) > now then return due_tasks, page[i] and '(' .. prefix .. '~' end
      due_tasks[#due_tasks + 1] = task_of(entry)
    end
    from = '(' .. prefix .. sub(entry, 1, task_of(entry) and 14 or nil) .. '~'
  end
  return due_tasks, '(' .. order .. '\0' .. priority .. '~', true
end

-- Return a due, unpromoted task of a task's order that must be promoted before that task starts: the first one that
-- sorts before it, or the earliest one if too many are due to rule that out (sql/operations/predecessors.py).
function due_lines.predecessor(queue, task)
  local order, first, unproven = order_of(task), nil, nil
  local from = order ~= '' and '[' .. order .. '\0'
  while from do
    local due_tasks, has_more
    due_tasks, from, has_more = due_tasks_at_priority(queue_set(queue, 'dueorders'), order, from)
    for _, other in ipairs(due_tasks) do
      local score, member = ready_score(queue, first or task), ready_member(first or task)
      if sorts_before(ready_score(queue, other), ready_member(other), score, member) then first = other end
    end
    -- At another priority, and in an aging queue, the earliest task decides for all.
    if has_more and queue.aging == 0 and due_tasks[1] and due_tasks[1].priority == task.priority then
      unproven = due_tasks[1]
    end
  end
  return first or unproven
end

-- Return the first range of a release (steps.lua) that does not end before this step.
local function range_from(release, number)
  local low, high = 1, #release + 1
  while low < high do
    local middle = floor((low + high) / 2)
    if release[middle].last < number then low = middle + 1 else high = middle end
  end
  return release[low]
end

-- Return the first steps of a task's order in a release: one for each delay that has passed. Removes the entries that
-- version 1.4 has left.
function due_lines.first_steps(queue, task, release)
  local index, prefix = steps_of(release.id, queue, task)
  local first_steps, to = {}, '(' .. prefix .. time_text(max(0, now - release.runnable_at) + 1)
  local member = range(index, '[' .. prefix .. time_text(0) .. format('%06x', release[1].first), to, 1)[1]
  while member do
    local number, from = tonumber(sub(member, -6), 16), '[' .. sub(member, 1, -7) .. '~'
    local runnable = range_from(release, number)
    if runnable and number < runnable.first then -- the step still waits for a dependency
      from = sub(from, 1, -2) .. format('%06x', runnable.first)
    elseif runnable then
      local step = load_task(release.id .. sub(member, -6))
      if step and step.state == 'D' and available_at(step) >= UNKNOWN then
        first_steps[#first_steps + 1] = step
      else
        zrem(index, member)
        from = '(' .. member
      end
    end
    member = range(index, from, to, 1)[1]
  end
  return first_steps
end

-- Return the task that gets the turn of a member of duelines:<q>, if any. Removes a stale member.
local function task_with_turn(queue, member)
  local rest = match(member, '%z(.*)')
  local entry, order = sub(rest, 1, 54), sub(rest, 55)
  if time_in(entry) > now then return nil end
  local task = task_of(entry)
  if not task then
    zrem(queue_set(queue, 'duelines'), member)
    zrem(queue_set(queue, 'dueorders'), order .. '\0' .. sub(member, 1, 1) .. entry)
    return nil
  end
  return (order == '' or is_complete(queue)) and (due_lines.predecessor(queue, task) or task)
end

-- Call `promote` for the first due tasks of the next lines, most urgent first. Each priority reads at least one page.
function due_lines.take_turns(queue, promote)
  local index, key, pages = queue_set(queue, 'duelines'), queue_key('dueturns', queue.name), 0
  local cursors = redis.call('HMGET', key, '0', '1', '2', '3', '4', '5', '6', '7', '8', '9')
  for priority = 9, 0, -1 do
    local from = cursors[priority + 1] or '[' .. priority
    repeat
      local page = range(index, from, end_of_due(priority), PAGE_SIZE)
      for i = 1, #page do
        local task = task_with_turn(queue, page[i])
        if task then promote(queue, task) end
      end
      from, pages = page[PAGE_SIZE] and '[' .. match(page[PAGE_SIZE], '^%Z*') .. '\1', pages + min(#page, 1)
    until not from or pages >= MAX_PAGES
    if from then
      write('HSET', key, int_text(priority), from)
    elseif cursors[priority + 1] then
      write('HDEL', key, int_text(priority))
    end
  end
end

-- Remove a batch of the entries that version 1.4 has left behind. Returns whether there may be more.
function due_lines.tidy(queue)
  local index, room = queue_set(queue, 'duelines'), BATCH
  for priority = 0, redis.call('ZCARD', index.key) > 0 and 9 or -1 do
    for _, member in ipairs(range(index, '[' .. priority, '(' .. priority .. period_text(now), room)) do
      task_with_turn(queue, member)
      if index.removed[member] then room = room - 1 end
    end
  end
  return room == 0
end
