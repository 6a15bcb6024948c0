-- Check whether a claim from these queues may find work, for `wait`. Read-only.
--
-- ARGV   3 "-1" minus the number of excluded handlers, then those handlers, then the queues
-- reply  {1, ""} if so, else {0, the next due time or ""}

local names = {}
for i = 4 + handler_count(tonumber(ARGV[3])), #ARGV do names[#names + 1] = ARGV[i] end
return many_queues.has_work(names, ARGV)
