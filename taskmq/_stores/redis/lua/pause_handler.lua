-- Add a handler to `paused`, or remove it (include/handler_pauses.lua).
--
-- ARGV   3 the handler, 4 "1" to pause it
-- reply  the new value of `paused`

local handler, is_paused, key = ARGV[3], ARGV[4] == '1', shared_prefix .. 'paused'

local stored_text = redis.call('GET', key) or '0'
local words = {int_text(max(now, match(stored_text, '^%d+') + 1))}
for name in gmatch(stored_text, ' (%S+)') do
  if name ~= handler then words[#words + 1] = name end
end
if is_paused then words[#words + 1] = handler end
local text = concat(words, ' ') .. (words[2] and ' ' or '')
write('SET', key, text)
send()
return text
