-- Renew or lift the blocks that ended tasks have on their orders (_stores/values/endings.py).
--
-- ARGV   3 the delay until the next check, or 0 to lift the blocks, then the ids
-- reply  1 for each id.
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local delay, ids = tonumber(ARGV[3]), load_batch(ARGV, 4)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  reply[i] = 1
  if task and match(task.state, '[CE]') then
    local queue = load_queue(task.texts.queue)
    promote(queue)
    local order = get_partition(queue, task.texts.partition)
    if delay > 0 then endings.postpone(task, 'order', now + delay) end
    if order.blocked_seq == task.seq then
      if delay > 0 then block(queue, order, now + delay + endings.ORDER_LEASE, task.seq) else unblock(queue, order) end
      update_eligibility(queue, order)
    end
  end
end
for i = 1, #queue_list do finish_operation(queue_list[i]) end
commit()
return reply
