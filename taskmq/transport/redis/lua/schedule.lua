-- Atomically write a schedule, if its revision is still the one that the caller read, and enqueue its tasks.
--
-- ARGV   3 name, 4 the revision read ("" for none), 5 the new revision ("" to delete the schedule),
--        6 the due time ("" for never), 7 queue, 8 state and 9 versions (each "" to leave it unchanged)
--        then, if there are tasks, the arguments of publish.lua from its 3rd on
-- reply  0 if the schedule has another revision, else the reply of publish.lua
--
-- schedules  HASH name → "revision,due,queue\n<state>"
-- versions   HASH name → JSON
-- ticks      ZSET of the names by the time they are due

local name, schedules = ARGV[3], shared_prefix .. 'schedules'
local stored_row = redis.call('HGET', schedules, name)
local revision, state = match(stored_row or ',\n', '^(%d*),[^\n]*\n(.*)$')
if revision ~= ARGV[4] then return 0 end
if ARGV[5] == '' then
  write('HDEL', schedules, name)
  write('HDEL', shared_prefix .. 'versions', name)
  write('ZREM', shared_prefix .. 'ticks', name)
else
  if ARGV[8] ~= '' then state = ARGV[8] end
  write('HSET', schedules, name, concat({ARGV[5], ARGV[6], ARGV[7]}, ',') .. '\n' .. state)
  if ARGV[9] ~= '' then write('HSET', shared_prefix .. 'versions', name, ARGV[9]) end
  if ARGV[6] == '' then
    write('ZREM', shared_prefix .. 'ticks', name)
  else
    write('ZADD', shared_prefix .. 'ticks', ARGV[6], name)
  end
end
if not ARGV[10] then
  send()
  return {}
end
local arguments = {ARGV[1], ARGV[2]}
for i = 10, #ARGV do arguments[i - 7] = ARGV[i] end
return run.publish(arguments) -- sends all writes at its end, or none if it rejects the batch
