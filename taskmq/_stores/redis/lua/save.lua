-- Store values of a running task under its lease. Port of sql/operations/checkpoints.py.
--
-- values:<id>  HASH of a task's checkpoints and messages (_rules/checkpoints.py)
--
-- ARGV   3 id, 4 epoch, then keys and values
-- reply  0 if the lease is lost, 2 if a cancel was requested, or else 1

local task_id, caller_epoch, first_key = ARGV[3], ARGV[4], 5

local epoch, flags =
  match(redis.call('GET', shared_prefix .. 't:' .. task_id) or '', pattern.EPOCH_AND_FLAGS_OF_RUNNING)
if epoch ~= caller_epoch then return 0 end
local key = shared_prefix .. 'values:' .. task_id
local command, renews = {'HSET', key}, false
for i = first_key, #ARGV, 2 do
  local field, value = ARGV[i], ARGV[i + 1]
  renews = renews or field == 'renewed:budget'
  if not (match(field, pattern.MESSAGE) and redis.call('HGET', key, field)) then
    command[#command + 1], command[#command + 2] = field, value
  end
end
in_pieces(command, 2)
if renews then
  local task = load_task(task_id)
  task.attempts = 0
  set(task, 'blamed', nil)
  set(task, 'expiries', nil)
  set(task, 'expires_at', task.numbers.deadline_at)
  change(task)
  commit()
else
  send()
end
return tonumber(flags) >= 2 and 2 or 1
