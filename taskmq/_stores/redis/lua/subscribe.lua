-- Store the names of a large set of queues, so that claims and waits send only their digest (many_queues.lua).
--
-- ARGV   3 digest, then the queues

local digest, names = ARGV[3], arguments_from(ARGV, 4)

many_queues.subscribe(digest, names)
send()
return 1
