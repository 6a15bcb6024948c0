-- Store a large batch atomically, like enqueue.lua, without copying its bodies. A script blocks the server for as long
-- as it copies, so the producer has stored each body beforehand (staging.py).
--
-- staged:<id>  the body of a task in a large batch that is not committed yet, after room for the rest of its record
--
-- ARGV   3 the batch's token, 4 the number of messages
--        then the arguments of enqueue.lua from its 3rd on. Each body is replaced by a reference: the token, the
--        message's index (6 hex digits) and the size of the room (8 digits). The first two are the staged key's id
-- reply  that of enqueue.lua, or {"!staged"} if a staged body is missing, in which case nothing is stored

local REFERENCE = 40

-- Replace the records in `sets` that refer to staged bodies by commands, which become the call's first writes.
-- The start of a record fills its room exactly, because zeros are inserted before created_at.
local function store_staged(token)
  local remaining_sets, commands, zeros, staged_prefix = {'MSET'}, {}, {}, shared_prefix .. 'staged:'
  for i = 2, #sets, 2 do
    local key, text = sets[i], sets[i + 1]
    if sub(text, -REFERENCE, -15) == token then
      local staged_key, room = staged_prefix .. sub(text, -REFERENCE, -9), tonumber(sub(text, -8))
      local padding = room - (#text - REFERENCE)
      if padding >= 0 then
        local offset = string.find(text, '\nc', 1, true) + 1
        zeros[padding] = zeros[padding] or string.rep('0', padding)
        local n, start = #commands, sub(text, 1, offset) .. zeros[padding] .. sub(text, offset + 1, -REFERENCE - 1)
        commands[n + 1] = {'SETRANGE', staged_key, '0', start}
        commands[n + 2] = {'PERSIST', staged_key}
        commands[n + 3] = {'RENAME', staged_key, key}
        text = nil
      else -- a debounced task keeps the start of its own record, which can be longer than the message's
        text = sub(text, 1, -REFERENCE - 1) .. sub(redis.call('GET', staged_key), room + 1)
      end
    end
    if text then remaining_sets[#remaining_sets + 1], remaining_sets[#remaining_sets + 2] = key, text end
  end
  for i = 1, #pending_writes do commands[#commands + 1] = pending_writes[i] end
  sets, pending_writes = remaining_sets, commands
end

-- @body

local token, message_count, enqueue_arguments = ARGV[3], tonumber(ARGV[4]), script_arguments(ARGV, 5)

for from = 0, message_count - 1, 4000 do
  local keys = {}
  for i = from, min(from + 4000, message_count) - 1 do
    keys[#keys + 1] = shared_prefix .. 'staged:' .. token .. format('%06x', i)
  end
  if redis.call('EXISTS', unpack(keys)) < #keys then return {'!staged'} end
end
sets.store_staged = function() store_staged(token) end
return run.enqueue(enqueue_arguments)
