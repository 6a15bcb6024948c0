-- Let the keys of unfinished tasks last for their whole TTL (KEEPS_KEY in _rules/endings.py).
--
-- ARGV   3 and later: the ids
-- reply  1 for each id. The reply is shorter if the records are large; the caller sends the rest again.

local ids, reply = load_batch(ARGV, 3), {}
for i = 1, #ids do
  local task = load_task(ids[i])
  if task and task.numbers.key_life == 2 and not match(task.state, '[SFCE]') then task_key.keep(task) end
  reply[i] = 1
end
commit()
return reply
