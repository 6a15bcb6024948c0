-- Give aborted tasks their normal deletion time, after a worker has reported them (_stores/common/aborted.py).
-- A record with a pending ending is still kept.
--
-- ARGV   ids, each once
-- reply  1 for each id
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids = load_batch(ARGV, 3)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  if task and match(task.state, '[FCE]') then
    zadd(queue_set(load_queue(task.texts.queue), 'done'), task.id, endings.deletion_time(task))
  end
  reply[i] = 1
end
commit()
return reply
