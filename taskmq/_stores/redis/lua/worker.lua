-- The worker registry.
--
-- ARGV   3 "heartbeat", 4 id, 5 row (JSON), 6 TTL; or "forget" and an id; or "list"
-- reply  for "list", each live worker's seen_at and row
-- workers  HASH id → "expiry time,seen_at\n<JSON>"

local action, worker_id, worker_row, ttl = ARGV[3], ARGV[4], ARGV[5], ARGV[6]

local key = shared_prefix .. 'workers'
if action == 'heartbeat' then
  write('HSET', key, worker_id, int_text(now + ttl) .. ',' .. int_text(now) .. '\n' .. worker_row)
  send()
  return {}
end
if action == 'forget' then
  write('HDEL', key, worker_id)
  send()
  return {}
end
local rows, reply = redis.call('HGETALL', key), {}
for i = 1, #rows, 2 do
  local until_us, seen, row = match(rows[i + 1], '^(%d+),(%d+)\n(.*)$')
  if tonumber(until_us) > now then
    reply[#reply + 1], reply[#reply + 2] = seen, row
  elseif tonumber(until_us) < now - 86400000000 then
    write('HDEL', key, rows[i])
  end
end
send()
return reply
