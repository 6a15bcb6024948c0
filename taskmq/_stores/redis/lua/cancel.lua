-- Cancel waiting tasks and ask running ones to stop.
--
-- ARGV   3 "" or an outcome (line 5 of a record) for the waiting tasks, then the ids. With an outcome, running
--        tasks are unaffected. "replaced" is like "", for the holders of a key. "holds" only ends the holds of failed
--        tasks
-- reply  for each id, its new state letter (format.lua), or "" if there is no such task. With an outcome, 1 if
--        the task was cancelled and 0 otherwise.
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local action = ARGV[3] == 'replaced' and cancel_replaced or ARGV[3] == 'holds' and end_hold
local outcome, ids = not action and ARGV[3] ~= '' and ARGV[3], load_batch(ARGV, 4)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  if not task then
    reply[i] = outcome and 0 or ''
  else
    local queue, state = load_queue(task.texts.queue), task.state
    if action then action(queue, task) else cancel_task(queue, task, outcome) end
    reply[i] = not outcome and task.state or task.state ~= state and 1 or 0
    if task.deleted then tasks[task.id] = false end
  end
end
for i = 1, #queue_list do finish_operation(queue_list[i]) end
commit()
return reply
