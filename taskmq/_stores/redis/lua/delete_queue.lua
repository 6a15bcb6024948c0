-- Delete a queue that has no unfinished tasks. Each call deletes up to 1000 finished tasks or keys, and the last call
-- deletes the rest.
--
-- ARGV   3 queue
-- reply  0: it has unfinished tasks and nothing was done; 1: call again; 2: it is deleted

local name = ARGV[3]

local counts = redis.call('HGETALL', queue_key('counts', name))
for i = 1, #counts, 2 do
  if byte(counts[i]) == 104 and counts[i + 1] ~= '0' then return 0 end
end
if not redis.call('GET', queue_key('state', name)) then return 2 end
local queue = load_queue(name)
local ids = redis.call('ZRANGE', queue_key('done', name), 0, 999)
if #ids > 0 then
  ids = load_batch(ids)
  for i = 1, #ids do
    if load_task(ids[i]) then delete(queue, load_task(ids[i])) else zrem(queue_set(queue, 'done'), ids[i]) end
  end
  commit()
  return 1
end
local idempotency_keys = redis.call('ZRANGE', queue_key('keys', name), 0, 999)
if #idempotency_keys > 0 then
  for i = 1, #idempotency_keys do
    write('DEL', task_key.name(name, idempotency_keys[i]))
    zrem(queue_set(queue, 'keys'), idempotency_keys[i])
  end
  commit()
  return 1
end
if slot_name then -- maintenance will no longer run here, so keys that must outlive the queue get a TTL
  local n = 0
  for index, mark in pairs({moved = 'moved:', booked = 'rated:'}) do
    local marks = redis.call('ZRANGE', shared_prefix .. index, '0', '999', 'WITHSCORES')
    for i = 1, #marks, 2 do
      write('EXPIRE', shared_prefix .. mark .. marks[i], int_text(max(1, math.ceil((marks[i + 1] - now) / 1000000))))
      write('ZREM', shared_prefix .. index, marks[i])
    end
    n = n + #marks
  end
  if n > 0 then
    send()
    return 1
  end
end
local structures = {
  'conf', 'state', 'served', 'specs', 'flows', 'counts', 'delayed', 'retries', 'inplace', 'blocks', 'leases',
  'expiring', 'done', 'dead', 'keys', 'owing', 'opening', 'returning', 'resuming', 'wake', 'clocks', 'overrides',
  'deaths', 'details', 'aside', 'rollout', 'planned', 'duelines', 'dueorders', 'dueturns', 'inherited', 'reports',
  'spending', 'failures', 'budgetconf', 'accounts', 'credits', 'fixed'
}
for i = 1, #structures do write('DEL', queue_key(structures[i], name)) end
for spec = 1, #queue.specs do write('DEL', queue_key('turns:' .. spec, name), queue_key('line:' .. spec, name)) end
if slot_name then
  write('DEL', endings.key('links'), endings.key('order'), shared_prefix .. 'paused')
else
  write('ZREM', key_prefix .. 'queues', name)
  write('SREM', key_prefix .. 'live', name)
  write('DEL', key_prefix .. 'changed') -- forces all rankings to be rebuilt
end
send()
return 2
