-- Store a message for a task, and make the task due if it is suspended on it. Port of memory/checkpoints.py.
--
-- ARGV   3 id, 4 key, 5 value, 6 the key's companion, 7 the key of its quota, 8 the maximum number of messages,
--        9 their maximum total size, 10 for a post the key of its message without the index, and otherwise ""
-- reply  {status} as in transport/protocols/checkpoints.py, or {"exists", the earlier value}

-- @body

local task, hash = load_task(ARGV[3]), shared_prefix .. 'values:' .. ARGV[3]
if not task then return {'missing'} end
local key, is_post = ARGV[4], ARGV[10] ~= ''
local existing, companion, sent, suspended = unpack(redis.call('HMGET', hash, key, ARGV[6], ARGV[7], 'suspended'), 1, 4)
if existing and companion ~= '{"value":true}' then
  return {'exists', is_post and redis.call('HGET', hash, existing) or existing}
end
if match(task.state, '[SCE]') then return {'finished'} end
local messages, bytes = match(sent or '0,0', '^(%d+),(%d+)$')
messages, bytes = messages + 1, bytes + #ARGV[5]
if messages > tonumber(ARGV[8]) or bytes > tonumber(ARGV[9]) then return {'full'} end
if is_post then
  local index = tonumber(companion or '0')
  key = ARGV[10] .. int_text(index)
  write('HSET', hash, ARGV[4], key, ARGV[6], int_text(index + 1))
elseif companion then
  write('HSET', hash, ARGV[6], '{}')
end
write('HSET', hash, key, ARGV[5], ARGV[7], int_text(messages) .. ',' .. int_text(bytes))
local epoch, awaited = match(suspended or '', '^(%d+) (.*)$')
if task.state ~= 'F' and epoch == int_text(task.epoch)
  and string.find('\n' .. awaited .. '\n', '\n' .. key .. '\n', 1, true)
then
  requeue.delayed(task)
end
commit()
return {'stored'}
