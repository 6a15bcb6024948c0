-- Bring a queue up to date with `paused` (include/handler_pauses.lua). In a cluster, store the queue's copy, unless it
-- has a later one. After a resume, return the first tasks that were set aside, and wake the workers.
--
-- ARGV   3 queue, 4 the value of `paused`, 5 the handler that has been resumed, or ""
-- reply  1

local queue_name, text, resumed_handler, key = ARGV[3], ARGV[4], ARGV[5], shared_prefix .. 'paused'

local queue = load_queue(queue_name)
if queue.number then return 1 end
if slot_name and match(redis.call('GET', key) or '0', '^%d+') + 0 < match(text, '^%d+') + 0 then
  write('SET', key, text)
  handler_pauses.use(text)
end
local labels = {}
for _, name in pairs(resumed_handler ~= '' and spec_names(queue) or NONE) do
  if match(name, '^[^%z]*') == resumed_handler then labels[sub(name, 1, -3)] = true end
end
if next(labels) then wake(queue_name, math.huge) end
if resumed_handler ~= '' and set_aside.has_tasks(queue_name) then
  promote(queue)
  finish_operation(queue)
  set_aside.return_tasks(queue, labels, false)
  finish_operation(queue)
end
commit()
return 1
