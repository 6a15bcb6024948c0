-- Find the queues of a single server in which tidy.lua may have work. Read-only.
--
-- ARGV   3, 4 the first and last position in the queue index
-- reply  the number of queues in that range, then the names of those that need maintenance

local names, keys, moment = redis.call('ZRANGE', P .. 'queues', ARGV[3], ARGV[4]), {}, I(now)
local function has_ended(key) return redis.call('ZCOUNT', key, '-inf', moment) > 0 end

local out = {#names}
if #names == 0 then return out end
for i = 1, #names do keys[i] = P .. 'keys:' .. names[i] end
local timed, spent = redis.call('EXISTS', unpack(keys)) > 0, has_ended(P .. 'booked')
local states = {}
for i = 1, #names do states[i] = P .. 'state:' .. names[i] end
states = redis.call('MGET', unpack(states))
for i = 1, #names do
  local s = states[i] and state_of(states[i])
  if s and ((s.due and s.due <= now) or (s.limited and spent) or s.v > 2 ^ 48
    or has_ended(P .. 'done:' .. names[i]) or (timed and has_ended(keys[i])))
  then
    out[#out + 1] = names[i]
  end
end
return out
