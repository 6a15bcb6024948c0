-- Find the queues of a single server in which maintain.lua may have work. Read-only.
--
-- ARGV   3, 4 the first and last position in the queue index
-- reply  the number of queues in that range, then the names of those that need maintenance

local first_position, last_position = ARGV[3], ARGV[4]

local names = redis.call('ZRANGE', key_prefix .. 'queues', first_position, last_position)
local keys, now_text = {}, int_text(now)
local function has_ended(key) return redis.call('ZCOUNT', key, '-inf', now_text) > 0 end

local reply = {#names}
if #names == 0 then return reply end
for i = 1, #names do keys[i] = key_prefix .. 'keys:' .. names[i] end
local timed, spent = redis.call('EXISTS', unpack(keys)) > 0, has_ended(key_prefix .. 'booked')
local states = {}
for i = 1, #names do states[i] = key_prefix .. 'state:' .. names[i] end
states = redis.call('MGET', unpack(states))
for i = 1, #names do
  local state = states[i] and state_of(states[i])
  if state and ((state.due and state.due <= now) or (spent and has_had_limits(state))
    or (state.flows > 0 and Clocks.of(names[i], state.v):is_near_end())
    or has_ended(key_prefix .. 'done:' .. names[i]) or (timed and has_ended(keys[i])))
  then
    reply[#reply + 1] = names[i]
  end
end
return reply
