-- Requeue a dead letter that has departed from another queue of the cluster (depart.lua). It arrives only once for each
-- replay, even if it has finished here since and its record is deleted.
--
-- ARGV   3 queue, 4 id, 5 record, 6 log, 7 its replay count at departure, 8 the deletion time of the source record
-- reply  1, or 0 if it had already arrived
-- moved:<id>  the replay count of the last arrival. It is kept as long as the source record may exist, and has no
--             TTL so that the server never evicts it
-- moved       ZSET of these ids by the time when they can be deleted (maintain.lua, delete_queue.lua)

local queue_name, task_id, record_text, log_text = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local replay_count, source_deleted_at = tonumber(ARGV[7]), tonumber(ARGV[8])

local life = replay_count + 1
local local_task, moved = load_task(task_id), redis.call('GET', shared_prefix .. 'moved:' .. task_id)
if moved and tonumber(moved) >= life then return 0 end
if local_task and ((local_task.numbers.replays or 0) >= life or local_task.state ~= 'F') then return 0 end
local queue = load_queue(queue_name)
promote(queue)
if local_task then -- it departed from here in an earlier replay, and may still hold its partition
  local partition = get_partition(queue, partition_code(local_task))
  if partition.exists and partition.held_by == local_task.id then
    partition.held_by = nil
    touch(queue, partition)
    update_eligibility(queue, partition)
  end
end
local task = parse(task_id, record_text)
tasks[task.id], task.arrived, task.replaces = task, true, local_task
set_text(task, 'moves_to', nil)
set_text(task, 'queue', queue.name)
if log_text ~= '' then task.log, task.logged = log_text, true end
requeue.failed(queue, queue, task, next_seq(), now)
release_missed_slots(queue)
finish_operation(queue)
write('SET', shared_prefix .. 'moved:' .. task.id, int_text(life))
write('ZADD', shared_prefix .. 'moved', int_text(max(now, source_deleted_at) + 60000000), task.id)
commit()
return 1
