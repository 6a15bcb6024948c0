-- Cancel one task, for cancel.lua and for the replacements of enqueue.lua.
--
-- @export cancel_task cancel_replaced end_hold

-- Cancel a waiting task, with `outcome` if that is set. Without an outcome, ask a running task to stop.
-- `state` replaces the final state.
local function cancel_task(queue, task, outcome, state)
  if match(task.state, '[SFCE]') then return end
  promote(queue)
  local partition = get_partition(queue, partition_code(task))
  if task.state == 'R' then
    if not outcome then
      task.cancel = true
      change(task)
    end
  else
    local in_partition = task.state ~= 'D'
    drop(queue, task, partition)
    finish(queue, task, state or 'C', outcome)
    if in_partition then update_eligibility(queue, partition) end
    release_missed_slots(queue)
  end
end

-- Let the task's order continue, if the task has failed and holds it.
local function end_hold(queue, task)
  local partition = task.state == 'F' and get_partition(queue, partition_code(task))
  if partition and partition.exists and partition.held_by == task.id then
    promote(queue)
    partition.held_by = nil
    touch(queue, partition)
    update_eligibility(queue, partition)
  end
end

-- Cancel the holder of a key, and store the value that prevents a retry (REPLACED in common/replacing.py).
local function cancel_replaced(queue, task)
  cancel_task(queue, task)
  end_hold(queue, task)
  if not task.deleted then write('HSET', shared_prefix .. 'values:' .. task.id, 'task:replaced', '{"value":true}') end
end
