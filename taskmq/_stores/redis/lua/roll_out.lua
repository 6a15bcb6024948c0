-- Copy a queue's changed plan into some of its partitions.
--
-- rollout:<q>  a number that grows with each change, and the names of the changed settings: "1797973460129067 rate".
--              configure.lua writes it, and it exists until all partitions have the plan
--
-- ARGV   3 queue, 4 the value of rollout:<q> that the caller has read, 5 "1" for the last slice; then the codes
-- reply  1, or 0 if that rollout has been finished or replaced

local queue_name, rollout, is_last, codes = ARGV[3], ARGV[4], ARGV[5] == '1', {unpack(ARGV, 6)}

if redis.call('GET', queue_key('rollout', queue_name)) ~= rollout then return 0 end
local queue = load_queue(queue_name)
promote(queue)
load_partitions(queue, codes)
for _, code in ipairs(codes) do
  local partition = get_partition(queue, code)
  if partition.exists then
    for name in gmatch(rollout, ' (%S+)') do partition_settings.follow_plan(queue, partition, name) end
    partition_settings.end_idle_block(queue, partition)
    limits.recheck_fronts(queue, partition)
    update_eligibility(queue, partition)
  end
end
if is_last then write('DEL', queue_key('rollout', queue_name)) end
finish_operation(queue)
commit()
return 1
