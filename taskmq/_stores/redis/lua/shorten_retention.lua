-- Give unfinished tasks at most a retention, without changing how long a failure is kept.
--
-- ARGV   3 the retention, then the ids
-- reply  1 for each id. The reply is shorter if the records are large; the caller sends the rest again.

local retention, ids = tonumber(ARGV[3]), load_batch(ARGV, 4)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  local previous = task and not match(task.state, '[SFCE]') and (task.numbers.retention or 7 * DAY)
  if previous and previous > retention then
    set_text(task, 'failed_retention', task.texts.failed_retention or int_text(previous))
    set(task, 'retention', retention)
    change(task)
  end
  reply[i] = 1
end
commit()
return reply
