-- Acquire, renew or release a named lease.
--
-- ARGV   3 "lock" or "unlock", 4 name, 5 owner, 6 duration
-- reply  0 if another owner holds the lease to be locked, else 1
-- lock:<name>  "expiry time\nowner"

local key = shared_prefix .. 'lock:' .. ARGV[4]
local stored_value = redis.call('GET', key)
local until_us, owner
if stored_value then until_us, owner = match(stored_value, '^(%d+)\n(.*)$') end
if ARGV[3] == 'unlock' then
  if owner == ARGV[5] then write('DEL', key) end
  send()
  return 1
end
if stored_value and owner ~= ARGV[5] and tonumber(until_us) > now then return 0 end
write('SET', key, int_text(now + ARGV[6]) .. '\n' .. ARGV[5])
send()
return 1
