-- Make a waiting task SUCCEEDED, because it is the copy of a task that has succeeded in another store.
--
-- ARGV   3 id, 4 the result
-- reply  0

local task_id, result = ARGV[3], ARGV[4]

local task = load_task(task_id)
if task then
  local queue = load_queue(task.texts.queue)
  cancel_task(queue, task, '"result":' .. result, 'S')
  finish_operation(queue)
  commit()
end
return 0
