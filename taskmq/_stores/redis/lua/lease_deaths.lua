-- Take or renew the leases on pending deaths of one queue (_stores/values/endings.py).
--
-- ARGV   3 queue, 4 "take" to skip the leases that have not expired, or "renew", then the members (include/ending.lua)
-- reply  for each member 1 if it has a new lease, else 0

local queue_name, action, members = ARGV[3], ARGV[4], arguments_from(ARGV, 5)

local deaths, reply = zset(endings.key('death', queue_name)), {}
for i, member in ipairs(members) do
  local lease_until = redis.call('ZSCORE', deaths.key, member)
  local is_leased = lease_until and (action == 'renew' or tonumber(lease_until) <= now)
  if is_leased then zadd(deaths, member, now + endings.DEATH_LEASE) end
  reply[i] = is_leased and 1 or 0
end
commit()
return reply
