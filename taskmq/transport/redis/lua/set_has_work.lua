-- has_work.lua for a large set of queues. It also updates their ranking (many_queues.lua).
--
-- ARGV   as for has_work.lua, with the digest instead of the queues
-- reply  as for has_work.lua, or {"?", ""} if the digest is unknown

if not many_queues.is_known(ARGV[#ARGV]) then return {'?', ''} end
local names, unopened, next_due_at = many_queues.open(ARGV[#ARGV], 0, ARGV[3] == '-1')
local reply = unopened and {1, ''} or many_queues.has_work(names, ARGV, next_due_at)
if reply[1] == 0 then many_queues.retire(names) end
commit()
return reply
