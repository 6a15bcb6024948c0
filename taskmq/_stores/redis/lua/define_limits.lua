-- Store the definitions of limits, or apply them to a key (include/limit_rules.lua).
--
-- ARGV   3 "define", 4 the revision, 5 the rules, 6 the sources, 7 the revision that the caller has seen
--        3 "copy", 4 the revision, 5 the rules: store a queue's copy, unless it has a later one
--        3 "refresh", 4 the key, 5 the refill time of KeyLine.follow_rules
-- reply  0 if "define" has found another revision, else 1

local action, revision, rules, sources, seen_revision = ARGV[3], ARGV[4], ARGV[5], ARGV[6], ARGV[7]
local limit_key, refill_time = ARGV[4], ARGV[5] -- for "refresh"

local stored_revision = match(redis.call('GET', shared_prefix .. 'defined') or '0', '^%d+')
if action == 'refresh' then
  limits.follow_rules(limit_key, tonumber(refill_time))
elseif action == 'define' then
  if stored_revision ~= seen_revision then return 0 end
  write('MSET', shared_prefix .. 'defined', revision .. rules, shared_prefix .. 'definitions', sources)
elseif tonumber(stored_revision) < tonumber(revision) then
  write('SET', shared_prefix .. 'defined', revision .. rules)
end
commit()
return 1
