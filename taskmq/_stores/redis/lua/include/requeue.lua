-- Making a failed or delayed task ready on request.
--
-- @export requeue

local requeue = {}

-- Requeue a dead letter with a new retry budget. Port of sql/operations/replay.py.
-- `source` is its current queue, and `queue` is its destination.
function requeue.failed(source, queue, task, new_seq, available)
  if is_step(task.id) then steps.count_replay(task.id, (task.numbers.replays or 0) + 1) end
  zrem(queue_set(source, 'done'), task.id)
  endings.remove_failure(source, task)
  if queue ~= source then set_text(task, 'queue', queue.name) end
  if queue ~= source or new_seq ~= task.seq or task.arrived then set(task, 'keeps_partition', nil) end
  local spec = spec_of(queue, task.texts)
  task.seq, task.spec, task.spec_letters = new_seq, spec, encode_two(spec)
  task.outcome, task.progress, task.started_at, task.attempts, task.claim = '', '', nil, 0, ''
  local cleared_fields = {
    'finished_at', 'delete_at', 'retry_at', 'expires_at', 'deadline_at', 'blamed', 'expiries', 'available_at'
  }
  for i = 1, #cleared_fields do set(task, cleared_fields[i], nil) end
  if available ~= task.numbers.created_at then set(task, 'available_at', available) end
  set(task, 'replays', (task.numbers.replays or 0) + 1)
  count(queue, 'h' .. spec, 1)
  change(task)
  enter(queue, task)
  task_key.take(queue, task)
end

-- Make an unfinished task due now. Return false if it is not delayed, or waits for workflow steps.
function requeue.delayed(task)
  local due_at = max(available_at(task), task.numbers.retry_at or 0)
  if task.state == 'R' or due_at <= now or due_at >= steps.UNKNOWN then return false end
  local queue = load_queue(task.texts.queue)
  promote(queue)
  local partition = get_partition(queue, partition_code(task))
  local is_ready = task.state == 'W' -- it is in the ready list of an ordered partition that it blocks
  leave(queue, task, partition)
  if task.numbers.retry_at then set(task, 'retry_at', now) end
  if is_ready then
    make_ready(queue, task, partition)
    if partition.blocked_seq == task.seq then unblock(queue, partition) end
    update_eligibility(queue, partition)
  else
    set(task, 'available_at', now)
    enter_late(queue, task, partition)
  end
  finish_operation(queue)
  return true
end
