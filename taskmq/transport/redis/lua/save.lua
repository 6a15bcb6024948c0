-- Store values of a running task under its lease. Port of memory/checkpoints.py.
--
-- values:<id>  HASH of a task's checkpoints and messages (policy/checkpoints.py)
--
-- ARGV   3 id, 4 epoch, then keys and values
-- reply  0 if the lease is lost, 2 if a cancel was requested, or else 1

local epoch, flags = match(redis.call('GET', shared_prefix .. 't:' .. ARGV[3]) or '', pattern.EPOCH_AND_FLAGS_OF_RUNNING)
if epoch ~= ARGV[4] then return 0 end
local key = shared_prefix .. 'values:' .. ARGV[3]
local command, renews = {'HSET', key}, false
for i = 5, #ARGV, 2 do
  renews = renews or ARGV[i] == 'renewed:budget'
  if not (match(ARGV[i], pattern.MESSAGE) and redis.call('HGET', key, ARGV[i])) then
    command[#command + 1], command[#command + 2] = ARGV[i], ARGV[i + 1]
  end
end
in_pieces(command, 2)
if renews then
  local task = load_task(ARGV[3])
  task.attempts = 0
  set(task, 'blamed', nil)
  set(task, 'expiries', nil)
  change(task)
  commit()
else
  send()
end
return tonumber(flags) >= 2 and 2 or 1
