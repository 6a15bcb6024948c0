-- Read the index of a queue's failed tasks by customer (failure_index.py).
--
-- ARGV   3 queue, 4 the hash of a customer
-- reply  the entries with that hash, or 0 if the index differs from `dead`

local name, hash = ARGV[3], ARGV[4]

local key = queue_key('failures', name)
local has_same_size = redis.call('ZCARD', key) == redis.call('ZCARD', queue_key('dead', name))
return has_same_size and endings.is_latest_failure_indexed(name) and redis.call('ZRANGEBYSCORE', key, hash, hash) or 0
