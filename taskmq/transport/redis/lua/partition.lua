-- Pause, resume, change or reset a partition, release it from the dead letter that holds it, or skip its head.
--
-- ARGV   3 action, 4 queue, 5 code; to change it, 6 weight, 7 max_running and 8 rate, each "" to keep it and "0" to
--        remove it; to create it first if it is missing, 9 to 11 the same as its tasks declare them, each "" for none
-- reply  1, or 0 if there was nothing to do

local queue = load_queue(ARGV[4])
local done = 1
promote(queue)
local partition = get_partition(queue, ARGV[5])
if ARGV[3] == 'skip' then customers.recall(queue, partition) end

if ARGV[3] == 'pause' or ARGV[3] == 'resume' then
  partition = partition_or_new(queue, ARGV[5])
  partition.paused = ARGV[3] == 'pause'
  limits.recheck_fronts(queue, partition)
  touch(queue, partition)
  update_eligibility(queue, partition)
elseif ARGV[3] == 'change' then
  local is_created = not partition.exists and ARGV[9]
  if is_created then
    partition = partition_or_new(queue, ARGV[5])
    local numbers = {weight = tonumber(ARGV[9]), max_running = tonumber(ARGV[10])}
    partition_settings.declare(queue, partition, numbers, ARGV[11] ~= '' and ARGV[11])
  end
  if partition.exists or is_created then
    local rate = ARGV[8] ~= '' and (ARGV[8] == '0' and '' or ARGV[8])
    partition_settings.override(queue, partition, tonumber(ARGV[6]), tonumber(ARGV[7]), rate)
    limits.recheck_fronts(queue, partition)
    update_eligibility(queue, partition)
  else
    done = 0
  end
elseif ARGV[3] == 'reset' then
  if partition_settings.reset(queue, partition) then
    limits.recheck_fronts(queue, partition)
    update_eligibility(queue, partition)
  else
    done = 0
  end
elseif ARGV[3] == 'release' then
  if partition.exists and partition.held_by then
    local task = load_task(partition.held_by)
    partition.held_by = nil
    touch(queue, partition)
    if task then
      requeue.failed(queue, queue, task, task.seq, available_at(task))
    else
      update_eligibility(queue, partition)
    end
  else
    done = 0
  end
elseif not partition.exists or partition.running > 0
  or not (partition.held_by or partition.parked or has_ready_tasks(queue, partition))
then
  done = 0
else
  if not partition.held_by then
    local member, score = zfirst(partition.line)
    if partition.parked and (not member or sorts_before(partition.parked_score, partition.parked, score, member)) then
      member = partition.parked
    end
    local task = load_task(id_in(member))
    drop(queue, task, partition)
    unblock(queue, partition)
    finish(queue, task, 'F', '"reason":"skipped","error":"an operator skipped it"')
  end
  partition.held_by = nil
  touch(queue, partition)
  update_eligibility(queue, partition)
end
finish_operation(queue)
commit()
return done
