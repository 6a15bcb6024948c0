-- Repair the tag index after an older release has stored or deleted tasks (tag_index.py).
--
-- ARGV   3 the step, then its arguments:
--          begin, token    start a rebuild, unless the index is complete. Replies 1 if it was started
--          add, ids        index these tasks. Replies how many were read; the caller sends the rest again
--          prune, entries  remove the entries whose tasks no longer exist
--          finish, token   mark the index as complete, unless an older release has stored a task or another rebuild has
--                          begun in the meantime. Replies 1 if the index is complete
-- rebuild  the token of the latest rebuild

local action, token, first_item = ARGV[3], ARGV[4], 4

local index, reply = zset(shared_prefix .. 'tagged'), 0
if action == 'add' then
  local ids = load_batch(ARGV, first_item)
  for i = 1, #ids do
    local _, texts = numbers_and_texts(ids[i])
    for _, entry in ipairs(as_text.tag_entries(ids[i], texts and texts.tags)) do zadd(index, entry, 0) end
  end
  reply = #ids
elseif action == 'prune' then
  for _, entry in ipairs(arguments_from(ARGV, first_item)) do
    if redis.call('EXISTS', shared_prefix .. 't:' .. sub(entry, -32)) == 0 then zrem(index, entry) end
  end
else
  local mark, last = match(redis.call('GET', shared_prefix .. 'seq') or '0', '^([0+]?)(%d*)$')
  if mark == '0' then return action == 'finish' and 1 or 0 end
  if action == 'begin' then
    write('SET', shared_prefix .. 'seq', '+' .. last)
    write('SET', shared_prefix .. 'rebuild', token)
    reply = 1
  elseif redis.call('GET', shared_prefix .. 'rebuild') == token then
    write('DEL', shared_prefix .. 'rebuild')
    if mark == '+' then
      write('SET', shared_prefix .. 'seq', '0' .. last)
      reply = 1
    end
  end
end
commit()
return reply
