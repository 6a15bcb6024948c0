-- Change some fields of a customer's record (include/inheritance.lua), and delete the record if none is set then.
--
-- ARGV   3 code, 4 paused, 5 weight, 6 max_running, 7 rate, 8 budget; each is "=" to keep it
-- reply  1

local code, budget, key = ARGV[3], ARGV[8], shared_prefix .. 'customers'

local stored_record = redis.call('ZRANGEBYLEX', key, '[' .. code .. '\0', '(' .. code .. '\1')[1]
local fields = {select(2, match(stored_record or '\0;;;', inheritance.RECORD))}
for i = 1, 4 do
  if ARGV[3 + i] ~= '=' then fields[i] = ARGV[3 + i] end
end
if stored_record then write('ZREM', key, stored_record) end
if concat(fields) ~= '' then write('ZADD', key, '0', code .. '\0' .. concat(fields, ';')) end
if budget ~= '=' then
  local stored_budget = redis.call('ZRANGEBYLEX', key, '[' .. code .. '\1', '(' .. code .. '\2')[1]
  if stored_budget then write('ZREM', key, stored_budget) end
  local sliding_budget, fixed_budget = partition_settings.split_budget(budget)
  local fixed_key = shared_prefix .. 'fixedbudgets'
  if budget ~= '' then write('ZADD', key, '0', code .. '\1\0' .. sliding_budget) end
  if fixed_budget then write('HSET', fixed_key, code, fixed_budget) else write('HDEL', fixed_key, code) end
end
send()
return 1
