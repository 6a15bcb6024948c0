-- Store a message for a task, and make the task due if it is suspended on it. Port of sql/operations/checkpoints.py.
--
-- ARGV   3 id, 4 key, 5 value, 6 the key's companion, 7 the key of its quota, 8 the maximum number of messages,
--        9 their maximum total size, 10 for a post the key of its message without the index, and otherwise ""
-- reply  {status} as in _stores/values/checkpoints.py, or {"exists", the earlier value}

local task_id, message_key, value, companion_key = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local quota_key, max_messages, max_bytes, post_prefix = ARGV[7], tonumber(ARGV[8]), tonumber(ARGV[9]), ARGV[10]

local task, hash = load_task(task_id), shared_prefix .. 'values:' .. task_id
if not task then return {'missing'} end
local key, is_post = message_key, post_prefix ~= ''
local existing, companion, sent, suspended =
  unpack(redis.call('HMGET', hash, key, companion_key, quota_key, 'suspended'), 1, 4)
if existing and companion ~= '{"value":true}' then
  return {'exists', is_post and redis.call('HGET', hash, existing) or existing}
end
if match(task.state, '[SCE]') then return {'finished'} end
local messages, bytes = match(sent or '0,0', '^(%d+),(%d+)$')
messages, bytes = messages + 1, bytes + #value
if messages > max_messages or bytes > max_bytes then return {'full'} end
if is_post then
  local index = tonumber(companion or '0')
  key = post_prefix .. int_text(index)
  write('HSET', hash, message_key, key, companion_key, int_text(index + 1))
elseif companion then
  write('HSET', hash, companion_key, '{}')
end
write('HSET', hash, key, value, quota_key, int_text(messages) .. ',' .. int_text(bytes))
local epoch, awaited = match(suspended or '', '^(%d+) (.*)$')
if task.state ~= 'F' and epoch == int_text(task.epoch) then
  awaited = '\n' .. awaited .. '\n'
  local takes_any_message = quota_key == 'sent' and string.find(awaited, '\nfirst:', 1, true)
  if takes_any_message or string.find(awaited, '\n' .. key .. '\n', 1, true) then requeue.delayed(task) end
end
commit()
return {'stored'}
