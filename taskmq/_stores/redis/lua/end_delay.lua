-- Make a delayed task due now. Port of sql/operations/checkpoints.py.
--
-- ARGV   3 id
-- reply  1, or 0 if the task was not delayed

local task_id = ARGV[3]

local task = load_task(task_id)
if not task or match(task.state, '[SFCE]') or not requeue.delayed(task) then return 0 end
commit()
return 1
