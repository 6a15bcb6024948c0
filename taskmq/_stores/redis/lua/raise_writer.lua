-- Record the oldest release that may write to the namespace (common/writers.py), unless the record is higher.
--
-- writer  the number of that release
--
-- ARGV   3 the release
-- reply  1

local release, key = ARGV[3], shared_prefix .. 'writer'

if tonumber(redis.call('GET', key) or '0') < tonumber(release) then write('SET', key, release) end
send()
return 1
