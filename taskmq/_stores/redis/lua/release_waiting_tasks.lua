-- In a cluster, open a queue's tasks that wait for workflow steps. Other tasks are unaffected.
--
-- ARGV   ids
-- reply  1 for each

local ids = load_tasks(ARGV, 3)

local reply = {}
for i = 1, #ids do
  steps.open(ids[i])
  reply[i] = 1
end
commit()
return reply
