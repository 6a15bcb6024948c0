-- Requeue dead letters at the end of a ready list. A task that holds its partition keeps its position.
--
-- ARGV   3 the queue, or "" for each task's own queue, then the ids
-- reply  a character for each id: "1" replayed, "0" not a dead letter, "2" moving to another queue (depart.lua)
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local target_name, ids = ARGV[3], load_batch(ARGV, 4)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  reply[i] = '0'
  if task and task.state == 'F' and task.texts.moves_to then
    reply[i] = '2'
  elseif task and task.state == 'F' then
    reply[i] = '1'
    local own = load_queue(task.texts.queue)
    local target = target_name == '' and own or load_queue(target_name)
    if target ~= own then promote(own) end
    promote(target)
    if target ~= own then task_key.free(task, true) end
    local partition = get_partition(own, partition_code(task))
    local holds = partition.exists and partition.held_by == task.id
    if holds then
      partition.held_by = nil
      touch(own, partition)
    end
    if holds and target == own then
      requeue.failed(own, own, task, task.seq, available_at(task))
    else
      if holds then update_eligibility(own, partition) end
      requeue.failed(own, target, task, next_seq(), now)
    end
    finish_operation(own)
    finish_operation(target)
  end
end
for i = 1, #queue_list do finish_operation(queue_list[i]) end
commit()
return concat(reply)
