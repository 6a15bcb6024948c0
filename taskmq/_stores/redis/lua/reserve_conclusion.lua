-- Claim a task that only concludes its steps, without a token. Port of sql/operations/conclusions.py.
--
-- ARGV   3 queue   4 id   5 lease   6 worker (JSON)   7 batch (12 hex digits)
-- reply  "1" if it is an aging queue, the task's record and its id; or nothing

local function waits_only_for_rate(queue, partition, task)
  if queue.paused or (queue.max_running and running(queue) >= queue.max_running) then return false end
  if partition.paused or partition.held_by or partition_room(partition) == 0 then return false end
  if partition.blocked_until and partition.blocked_seq ~= Clocks.IDLE_BLOCK then return false end
  if partition.ordered and (partition.running > 0 or zfirst(partition.line) ~= ready_member(task)) then return false end
  return queue.rate or partition.rate or partition.budget
end

-- @body

local queue_name, task_id, lease, worker, batch = ARGV[3], ARGV[4], tonumber(ARGV[5]), ARGV[6], ARGV[7]

local task = load_task(task_id)
if not task or task.texts.queue ~= queue_name or not as_text.has_steps(task.text, task.body) then return {} end
local queue, reply = load_queue(queue_name), {}
promote(queue)
finish_operation(queue) -- an order lends the task to its customer
local partition = task.state == 'W' and get_partition(queue, partition_code(task))
if partition and waits_only_for_rate(queue, partition, task) then
  running(queue) -- count the leases before this one is added
  start_task(queue, task, partition, ready_score(queue, task), worker, batch .. '0000000001', now + lease)
  update_eligibility(queue, partition)
  finish_operation(queue)
  task.final_record = record(task)
  reply = {queue.aging > 0 and '1' or '0', task.final_record, task.id}
end
commit()
return reply
