-- Whether a claim from these queues may find something, for `wait`. Reads only.
--
-- ARGV   3 "-1"; "-2" if a handler follows that the claim leaves to others, and so on; then the queues
-- reply  {1, ""} if so, else {0, when the next thing falls due or ""}

local names = {}
for i = 4 + how_many(tonumber(ARGV[3])), #ARGV do names[#names + 1] = ARGV[i] end
return many.has_work(names, ARGV)
