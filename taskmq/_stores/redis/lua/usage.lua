-- Change a customer's credit, or take a step in moving its usage between stores. Port of sql/operations/credits.py.
--
-- credits:<q>  ZSET of "code\0digest\0added_at" for the keys of credits, all with the score 0
--
-- ARGV   3 queue, 4 code, 5 action:
--          credit  6 the key's digest, 7 the amount
--          merge   6 the key's digest, 7 a spending, 8 an account, 9 "digest,added_at " for each other key
--          begin, finish
-- reply  1, or 0 if the key is recent

local KEY_LIFETIME, MAX_EXAMINED_KEYS = 30 * 86400000000, 100

local function is_expired(member) return match(member, '%d+$') + KEY_LIFETIME <= now end

-- Return up to `maximum` members that begin with this text.
local function members_with(key, beginning, maximum)
  return redis.call('ZRANGEBYLEX', key, '[' .. beginning .. '\0', '(' .. beginning .. '\1', 'LIMIT', '0', maximum)
end

local function store_key(key, code, digest, added_at)
  local stored_member = members_with(key, code .. '\0' .. digest, '1')[1]
  if stored_member then write('ZREM', key, stored_member) end
  write('ZADD', key, '0', code .. '\0' .. digest .. '\0' .. added_at)
end

-- Delete some of a customer's expired keys. Digests are random, so each call examines others.
local function delete_expired_keys(key, code, digest)
  local first, last, count = '[' .. code .. '\0' .. digest, '(' .. code .. '\1', int_text(MAX_EXAMINED_KEYS)
  local later_members = redis.call('ZRANGEBYLEX', key, first, last, 'LIMIT', '0', count)
  for _, members in ipairs({members_with(key, code, count), later_members}) do
    for _, member in ipairs(members) do
      if is_expired(member) then write('ZREM', key, member) end
    end
  end
end

-- @body

local queue_name, code, action, digest = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local amount = action == 'credit' and tonumber(ARGV[7])
local spending, account, other_keys = ARGV[7], ARGV[8], ARGV[9]

local key = queue_key('credits', queue_name)
if digest then
  local stored_member = members_with(key, code .. '\0' .. digest, '1')[1]
  if stored_member and not is_expired(stored_member) then return 0 end
  delete_expired_keys(key, code, digest)
  store_key(key, code, digest, int_text(now))
end
local queue, partition_budget = load_queue(queue_name), limits.partition_budget
promote(queue)
local partition = partition_or_new(queue, code)
if action == 'credit' then
  partition_budget.add_credit(queue, partition, amount)
elseif action == 'merge' then
  partition_budget.merge(queue, partition, spending, account)
  for other_digest, added_at in gmatch(other_keys, '(%x+),(%d+) ') do
    if other_digest ~= digest then store_key(key, code, other_digest, added_at) end
  end
elseif action == 'begin' then
  partition_budget.begin_move(queue, partition)
else
  partition_budget.finish_move(queue, partition)
end
if not partition.is_metered then partition_budget.keep_usage(queue, partition) end
limits.recheck_fronts(queue, partition)
update_eligibility(queue, partition)
finish_operation(queue)
commit()
return 1
