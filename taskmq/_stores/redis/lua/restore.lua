-- Replace all values of a task that does not exist here yet, or of a dead letter.
--
-- ARGV   3 id, 4 "1" if a dead letter's values may be replaced, then keys and values
-- reply  1, or 0 if nothing was done

local task_id, replaces_failed, keys_and_values = ARGV[3], ARGV[4] == '1', arguments_from(ARGV, 5)

local task, key = load_task(task_id), shared_prefix .. 'values:' .. task_id
if task and not (task.state == 'F' and replaces_failed) then return 0 end
local command = {'HSET', key}
for i = 1, #keys_and_values do command[i + 2] = keys_and_values[i] end
write('DEL', key)
in_pieces(command, 2)
send()
return 1
