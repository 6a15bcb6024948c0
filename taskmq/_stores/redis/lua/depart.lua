-- Move a dead letter to a queue in another slot of a cluster. The first call marks it with its destination, after which
-- it cannot be replayed anywhere else. Once it has arrived (arrive.lua), a second call deletes it here.
--
-- The replay count identifies each move: a task that departs after y replays arrives with y + 1. Any process can
-- therefore repeat any step at any time without affecting another replay.
--
-- ARGV   3 queue, 4 id, 5 the destination queue, or "" to delete the task here, 6 its replay count at departure
-- reply  {} if there is nothing to do, else {destination, record, log, replay count, deletion time}

local queue_name, task_id, destination, replay_count = ARGV[3], ARGV[4], ARGV[5], tonumber(ARGV[6])

local task = load_task(task_id)
if not task or task.state ~= 'F' then return {} end
local queue = load_queue(queue_name)
if destination == '' then
  if not task.texts.moves_to or (task.numbers.replays or 0) ~= replay_count then return {} end
  delete(queue, task)
elseif not task.texts.moves_to then
  promote(queue)
  task_key.free(task, true)
  local partition = get_partition(queue, partition_code(task))
  if partition.exists and partition.held_by == task.id then
    partition.held_by = nil
    touch(queue, partition)
    update_eligibility(queue, partition)
  end
  set_text(task, 'moves_to', destination)
  change(task)
  release_missed_slots(queue)
  finish_operation(queue)
end
local log = redis.call('GET', shared_prefix .. 'log:' .. task.id)
local reply = {
  task.texts.moves_to, record(task), log or '', int_text(task.numbers.replays or 0), int_text(task.numbers.delete_at)
}
commit()
return reply
