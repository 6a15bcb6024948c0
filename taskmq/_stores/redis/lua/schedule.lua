-- Atomically write a schedule, if its revision is still the one that the caller read, and enqueue its tasks.
--
-- ARGV   3 name, 4 the revision read ("" for none), 5 the new revision ("" to delete the schedule),
--        6 the due time ("" for never), 7 queue, 8 state and 9 versions (each "" to leave it unchanged)
--        then, if there are tasks, the arguments of enqueue.lua from its 3rd on
-- reply  0 if the schedule has another revision, else the reply of enqueue.lua
--
-- schedules  HASH name → "revision,due,queue\n<state>"
-- versions   HASH name → JSON
-- ticks      ZSET of the names by the time they are due

local name, read_revision, new_revision, due_at = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local queue_name, new_state, versions, first_enqueue_argument = ARGV[7], ARGV[8], ARGV[9], 10

local schedules = shared_prefix .. 'schedules'
local stored_row = redis.call('HGET', schedules, name)
local revision, state = match(stored_row or ',\n', '^(%d*),[^\n]*\n(.*)$')
if revision ~= read_revision then return 0 end
if new_revision == '' then
  write('HDEL', schedules, name)
  write('HDEL', shared_prefix .. 'versions', name)
  write('ZREM', shared_prefix .. 'ticks', name)
else
  if new_state ~= '' then state = new_state end
  write('HSET', schedules, name, concat({new_revision, due_at, queue_name}, ',') .. '\n' .. state)
  if versions ~= '' then write('HSET', shared_prefix .. 'versions', name, versions) end
  if due_at == '' then
    write('ZREM', shared_prefix .. 'ticks', name)
  else
    write('ZADD', shared_prefix .. 'ticks', due_at, name)
  end
end
if not ARGV[first_enqueue_argument] then
  send()
  return {}
end
-- This sends all writes at its end, or none if it rejects the batch.
return run.enqueue(script_arguments(ARGV, first_enqueue_argument))
