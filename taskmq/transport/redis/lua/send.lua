-- Store a message for a task, and make the task due if it is suspended on it. Port of memory/checkpoints.py.
--
-- ARGV   3 id, 4 key, 5 value, 6 the maximum number of messages, 7 their maximum total size
-- reply  {status} as in transport/checkpoints.py, or {"exists", the earlier value}

-- @body

local t, key = task(ARGV[3]), H .. 'values:' .. ARGV[3]
if not t then return {'missing'} end
local existing, sent, suspended = unpack(redis.call('HMGET', key, ARGV[4], 'sent', 'suspended'), 1, 3)
if existing then return {'exists', existing} end
if match(t.state, '[SFCE]') then return {'finished'} end
local messages, bytes = match(sent or '0,0', '^(%d+),(%d+)$')
messages, bytes = messages + 1, bytes + #ARGV[5]
if messages > tonumber(ARGV[6]) or bytes > tonumber(ARGV[7]) then return {'full'} end
write('HSET', key, ARGV[4], ARGV[5], 'sent', I(messages) .. ',' .. I(bytes))
if suspended == I(t.epoch) .. ' ' .. ARGV[4] then requeue.delayed(t) end
commit()
return {'stored'}
