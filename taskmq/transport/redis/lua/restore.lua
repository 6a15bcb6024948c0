-- Replace all values of a task that does not exist here yet, or of a dead letter.
--
-- ARGV   3 id, 4 "1" if a dead letter's values may be replaced, then keys and values
-- reply  1, or 0 if nothing was done

local task, key = load_task(ARGV[3]), shared_prefix .. 'values:' .. ARGV[3]
if task and not (task.state == 'F' and ARGV[4] == '1') then return 0 end
local command = {'HSET', key}
for i = 5, #ARGV do command[i - 2] = ARGV[i] end
write('DEL', key)
in_pieces(command, 2)
send()
return 1
