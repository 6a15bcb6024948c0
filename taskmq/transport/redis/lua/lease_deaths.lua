-- Take or renew the leases on pending deaths of one queue (transport/protocols/endings.py).
--
-- ARGV   3 queue, 4 "take" to skip the leases that have not expired, or "renew", then the members (include/ending.lua)
-- reply  for each member 1 if it has a new lease, else 0

local deaths, reply = zset(endings.key('death', ARGV[3])), {}
for i = 5, #ARGV do
  local lease_until = redis.call('ZSCORE', deaths.key, ARGV[i])
  local is_leased = lease_until and (ARGV[4] == 'renew' or tonumber(lease_until) <= now)
  if is_leased then zadd(deaths, ARGV[i], now + endings.DEATH_LEASE) end
  reply[i - 4] = is_leased and 1 or 0
end
commit()
return reply
