-- Delete the records of finished tasks, and release any partitions that they hold.
--
-- ARGV   ids, each once
-- reply  for each id 1 if the record was deleted, else 0
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids = load_batch(ARGV, 3)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  reply[i] = 0
  if task and match(task.state, '[SFCE]') then
    local queue = load_queue(task.texts.queue)
    end_hold(queue, task)
    delete(queue, task)
    reply[i] = 1
  end
end
for i = 1, #queue_list do finish_operation(queue_list[i]) end
commit()
return reply
