-- Requeue a dead letter that has departed from another queue of the cluster (depart.lua). It arrives only once for each
-- replay, even if it has finished here since and its record is deleted.
--
-- ARGV   3 queue, 4 id, 5 record, 6 log, 7 its replay count at departure, 8 the deletion time of the source record
-- reply  1, or 0 if it had already arrived
-- moved:<id>  the replay count of the last arrival. It is kept as long as the source record may exist, and has no
--             TTL so that the server never evicts it
-- moved       ZSET of these ids by the time when they can be deleted (maintain.lua, delete_queue.lua)

local life = tonumber(ARGV[7]) + 1
local local_task, moved = load_task(ARGV[4]), redis.call('GET', shared_prefix .. 'moved:' .. ARGV[4])
if moved and tonumber(moved) >= life then return 0 end
if local_task and ((local_task.numbers.replays or 0) >= life or local_task.state ~= 'F') then return 0 end
local queue = load_queue(ARGV[3])
promote(queue)
if local_task then -- it departed from here in an earlier replay, and may still hold its partition
  local partition = get_partition(queue, partition_code(local_task))
  if partition.exists and partition.held_by == local_task.id then
    partition.held_by = nil
    touch(queue, partition)
    update_eligibility(queue, partition)
  end
end
local task = parse(ARGV[4], ARGV[5])
tasks[task.id], task.arrived, task.replaces = task, true, local_task
set_text(task, 'moves_to', nil)
set_text(task, 'queue', queue.name)
if ARGV[6] ~= '' then task.log, task.logged = ARGV[6], true end
requeue.failed(queue, queue, task, next_seq(), now)
release_missed_slots(queue)
finish_operation(queue)
write('SET', shared_prefix .. 'moved:' .. task.id, int_text(life))
write('ZADD', shared_prefix .. 'moved', int_text(max(now, tonumber(ARGV[8])) + 60000000), task.id)
commit()
return 1
