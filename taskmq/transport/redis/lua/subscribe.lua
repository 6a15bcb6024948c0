-- Store the names of a large set of queues, so that claims and waits send only their digest (many_queues.lua).
--
-- ARGV   3 digest, then the queues

local names = {}
for i = 4, #ARGV do names[i - 3] = ARGV[i] end
many_queues.subscribe(ARGV[3], names)
send()
return 1
