-- Pause, resume, change or reset a partition, forget its usage, release it from the dead letter that holds it, or skip
-- its head.
--
-- ARGV   3 action, 4 queue, 5 code; to change it, 6 weight, 7 max_running, 8 rate and 9 budget, each "" to keep it and
--        "0" to remove it; to create it first if it is missing, 10 to 12 the first three as its tasks declare them,
--        each "" for none
-- reply  1, or 0 if there was nothing to do

local action, queue_name, code, new_weight = ARGV[3], ARGV[4], ARGV[5], tonumber(ARGV[6])
local new_max_running, new_rate, new_budget = tonumber(ARGV[7]), ARGV[8], ARGV[9]
local declared_weight, declared_max_running, declared_rate = ARGV[10], ARGV[11], ARGV[12]

local queue = load_queue(queue_name)
local done = 1
promote(queue)
local partition = get_partition(queue, code)
if action == 'skip' then customers.recall(queue, partition) end

if action == 'pause' or action == 'resume' then
  partition = partition_or_new(queue, code)
  partition.paused = action == 'pause'
  if not (partition.paused or partition.ordered) then unblock(queue, partition) end -- ends Defer(partition=True)
  limits.recheck_fronts(queue, partition)
  touch(queue, partition)
  update_eligibility(queue, partition)
elseif action == 'change' then
  local is_created = not partition.exists and declared_weight
  if is_created then
    partition = partition_or_new(queue, code)
    local numbers = {weight = tonumber(declared_weight), max_running = tonumber(declared_max_running)}
    partition_settings.declare(queue, partition, numbers, declared_rate ~= '' and declared_rate)
  end
  if partition.exists or is_created then
    local rate = new_rate ~= '' and (new_rate == '0' and '' or new_rate)
    partition_settings.override(queue, partition, new_weight, new_max_running, rate, new_budget ~= '' and new_budget)
    limits.recheck_fronts(queue, partition)
    update_eligibility(queue, partition)
  else
    done = 0
  end
elseif action == 'reset' then
  if partition_settings.reset(queue, partition) then
    limits.recheck_fronts(queue, partition)
    update_eligibility(queue, partition)
  else
    done = 0
  end
elseif action == 'forget' then
  local credits_key = queue_key('credits', queue_name)
  for _, member in ipairs(redis.call('ZRANGEBYLEX', credits_key, '[' .. code .. '\0', '(' .. code .. '\1')) do
    write('ZREM', credits_key, member)
  end
  limits.partition_budget.forget(queue, partition)
  if partition.exists then
    partition.rate_usage = nil
    if partition.running == 0 then partition.durations = nil end
    partition_settings.end_idle_block(queue, partition)
    update_eligibility(queue, partition)
  else -- a process of 3.0 may have left its account
    limits.partition_budget.save(queue, partition)
  end
elseif action == 'release' then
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
    finish(queue, task, 'F', '"reason":"skipped","error":"an operator skipped it"')
  end
  partition.held_by = nil
  touch(queue, partition)
  update_eligibility(queue, partition)
end
finish_operation(queue)
commit()
return done
