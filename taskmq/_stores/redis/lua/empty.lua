-- Cancel the first tasks in a queue's ready lists. Workflow steps are skipped, because they must be cancelled from last
-- to first. Plain tasks are cancelled by string operations, in a third of the time.
--
-- ARGV   3 queue, 4 the highest seq to cancel, 5 how many tasks to examine
-- reply  the number cancelled

local queue_name, last_seq, maximum = ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])

if redis.call('EXISTS', queue_key('state', queue_name)) == 0 then return 0 end
local queue = load_queue(queue_name)
local entries, members, ready_lists, ids = walk(sets_of_specs(queue, 'line'), maximum, maximum), {}, {}, {}
for _ = 1, maximum do
  local member, _, ready_list = entries()
  if not member then break end
  local id, i = id_in(member), #ids + 1
  if decode_eight(member, 2) <= last_seq and not is_step(id) then
    members[i], ready_lists[i], ids[i] = member, ready_list, id
  end
end
ids = load_batch(ids)

local n, done, until_us = 0, queue_set(queue, 'done'), now + 7 * DAY
local times = 'f' .. int_text(now) .. 'z' .. int_text(until_us)
for i = 1, #ids do
  local id, member = ids[i], members[i]
  local needs_record = queue.limited or queue.needs_general_path or endings.has_aborted_hook(queue)
  local text = not needs_record and raw[id] and as_text.cancelled(raw[id], times)
  if text then
    sets[#sets + 1], sets[#sets + 2] = shared_prefix .. 't:' .. id, text
    zrem(ready_lists[i], member)
    zadd(done, id, until_us)
    count(queue, 'r' .. priority_in(member), -1)
    count(queue, 'h' .. to_text(spec_in(member)), -1)
    n = n + 1
  elseif load_task(id) then
    drop(queue, load_task(id), queue.plain)
    finish(queue, load_task(id), 'C')
    n = n + 1
  end
end
update_eligibility(queue, queue.plain)
finish_operation(queue)
commit()
return n
