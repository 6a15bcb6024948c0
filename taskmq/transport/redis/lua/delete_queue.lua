-- Delete a queue that has no unfinished tasks. Each call deletes up to 1000 finished tasks or keys, and the last call
-- deletes the rest.
--
-- ARGV   3 queue
-- reply  0: it has unfinished tasks and nothing was done; 1: call again; 2: it is deleted

local name = ARGV[3]
local counts = redis.call('HGETALL', K('counts', name))
for i = 1, #counts, 2 do
  if byte(counts[i]) == 104 and counts[i + 1] ~= '0' then return 0 end
end
if not redis.call('GET', K('state', name)) then return 2 end
local q = queue(name)
local ids = redis.call('ZRANGE', K('done', name), 0, 999)
if #ids > 0 then
  ids = load_batch(ids)
  for i = 1, #ids do
    if task(ids[i]) then delete(q, task(ids[i])) else zrem(queue_set(q, 'done'), ids[i]) end
  end
  commit()
  return 1
end
local held = redis.call('ZRANGE', K('keys', name), 0, 999)
if #held > 0 then
  for i = 1, #held do
    write('DEL', task_key.name(name, held[i]))
    zrem(queue_set(q, 'keys'), held[i])
  end
  commit()
  return 1
end
if home then -- maintenance will no longer run here, so keys that must outlive the queue get a TTL
  local n = 0
  for index, mark in pairs({moved = 'moved:', booked = 'rated:'}) do
    local marks = redis.call('ZRANGE', H .. index, '0', '999', 'WITHSCORES')
    for i = 1, #marks, 2 do
      write('EXPIRE', H .. mark .. marks[i], I(max(1, math.ceil((marks[i + 1] - now) / 1000000))))
      write('ZREM', H .. index, marks[i])
    end
    n = n + #marks
  end
  if n > 0 then
    send()
    return 1
  end
end
local own = {
  'conf', 'state', 'served', 'specs', 'flows', 'counts', 'delayed', 'retries', 'inplace', 'blocks', 'leases', 'expiring',
  'done', 'dead', 'keys', 'owing', 'opening', 'returning', 'wake'
}
for i = 1, #own do write('DEL', K(own[i], name)) end
for spec = 1, #q.specs do write('DEL', K('turns:' .. spec, name), K('line:' .. spec, name)) end
if not home then
  write('ZREM', P .. 'queues', name)
  write('SREM', P .. 'live', name)
  write('DEL', P .. 'changed') -- forces all rankings to be rebuilt
end
send()
return 2
