-- Acquire, renew or release a named lease.
--
-- ARGV   3 "lock" or "unlock", 4 name, 5 owner, 6 duration
-- reply  0 if another owner holds the lease to be locked, else 1
-- lock:<name>  "expiry time\nowner"

local action, lease_name, caller, duration = ARGV[3], ARGV[4], ARGV[5], ARGV[6]

local key = shared_prefix .. 'lock:' .. lease_name
local stored_value = redis.call('GET', key)
local until_us, owner
if stored_value then until_us, owner = match(stored_value, '^(%d+)\n(.*)$') end
if action == 'unlock' then
  if owner == caller then write('DEL', key) end
  send()
  return 1
end
if stored_value and owner ~= caller and tonumber(until_us) > now then return 0 end
write('SET', key, int_text(now + duration) .. '\n' .. caller)
send()
return 1
