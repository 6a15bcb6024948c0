-- Check whether a claim from these queues may find work, for `wait`. Read-only.
--
-- ARGV   3 "-1" minus the number of excluded handlers, then those handlers, then the queues
-- reply  {1, ""} if so, else {0, the microseconds until the next due time, or ""}

local handlers, first_handler = tonumber(ARGV[3]), 4
local names = arguments_from(ARGV, first_handler + handler_count(handlers))

return many_queues.has_work(names, handlers, ARGV, first_handler)
