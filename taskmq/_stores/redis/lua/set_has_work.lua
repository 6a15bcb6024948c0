-- has_work.lua for a large set of queues. It also updates their ranking (many_queues.lua).
--
-- ARGV   as for has_work.lua, with the digest instead of the queues
-- reply  as for has_work.lua, or {"?", ""} if the digest is unknown

local handlers, first_handler, digest = tonumber(ARGV[3]), 4, ARGV[#ARGV]

if not many_queues.is_known(digest) then return {'?', ''} end
local names, unopened, next_due_at = many_queues.open(digest, 0, handlers == -1 and handler_pauses.names() == NONE)
local reply = unopened and {1, ''} or many_queues.has_work(names, handlers, ARGV, first_handler, next_due_at)
if reply[1] == 0 then many_queues.retire(names) end
commit()
return reply
