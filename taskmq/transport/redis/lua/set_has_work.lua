-- has_work.lua for many queues. It writes what it learns of them into their ranking (many_queues.lua).
--
-- ARGV   as there, with the digest in the place of the queues
-- reply  as there; {"?", ""} if the digest is not known

if not many.is_known(ARGV[#ARGV]) then return {'?', ''} end
local names, rival, later = many.open(ARGV[#ARGV], 0, ARGV[3] == '-1')
local reply = rival and {1, ''} or many.has_work(names, ARGV, later)
if reply[1] == 0 then many.retire(names) end
commit()
return reply
