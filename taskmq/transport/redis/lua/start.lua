-- Atomically store a workflow's steps and its new stages.
--
-- ARGV   3 workflow, 4 the time of its next check, 5 queue and 6 key of its root or "", 7 the root's content digests
--        8 the number of stages, then for each: first, last, size, waits, opens (include/steps.lua), and root or ""
--        then the arguments of publish.lua from its 3rd on
-- reply  that of publish.lua. If the key is taken, the id of its holder, and nothing is stored

local position, arguments = 9 + 6 * ARGV[8], {ARGV[1], ARGV[2]}
for i = position, #ARGV do arguments[#arguments + 1] = ARGV[i] end
if ARGV[6] ~= '' then
  local holder, digest = task_key.holder(task_key.name(ARGV[5], ARGV[6]))
  if holder and sub(holder, 1, 26) ~= ARGV[3] then
    if not task_key.alike(ARGV[7], digest) then return {'!key', ARGV[3] .. '000000', holder} end
    return {holder}
  end
end
-- These writes are sent with those of publish.lua, and not at all if it rejects the batch.
local waits = shared_prefix .. 'waits:' .. ARGV[3]
for i = 9, position - 1, 6 do
  local first = ARGV[i]
  if not redis.call('HGET', waits, first) then
    write('HSET', waits, 's' .. first, ARGV[i + 2])
    write('HSET', waits, first, ARGV[i + 3])
    if first == '0' then
      write('HSET', waits, 'root', ARGV[i + 5])
      write('ZADD', shared_prefix .. 'looks', ARGV[4], ARGV[3])
    else
      write('ZADD', shared_prefix .. 'stages:' .. ARGV[3], ARGV[i + 1],
        first .. ':' .. ARGV[i + 1] .. ':' .. ARGV[i + 4])
    end
  end
end
return run.publish(arguments)
