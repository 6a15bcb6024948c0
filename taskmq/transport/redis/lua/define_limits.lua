-- Store the definitions of limits, or apply them to a key (include/limit_rules.lua).
--
-- ARGV   3 "define", 4 the revision, 5 the rules, 6 the sources, 7 the revision that the caller has seen
--        3 "copy", 4 the revision, 5 the rules: store a queue's copy, unless it has a later one
--        3 "refresh", 4 the key, 5 the refill time of KeyLine.follow_rules
-- reply  0 if "define" has found another revision, else 1

local stored_revision = match(redis.call('GET', shared_prefix .. 'defined') or '0', '^%d+')
if ARGV[3] == 'refresh' then
  limits.follow_rules(ARGV[4], tonumber(ARGV[5]))
elseif ARGV[3] == 'define' then
  if stored_revision ~= ARGV[7] then return 0 end
  write('MSET', shared_prefix .. 'defined', ARGV[4] .. ARGV[5], shared_prefix .. 'definitions', ARGV[6])
elseif tonumber(stored_revision) < tonumber(ARGV[4]) then
  write('SET', shared_prefix .. 'defined', ARGV[4] .. ARGV[5])
end
commit()
return 1
