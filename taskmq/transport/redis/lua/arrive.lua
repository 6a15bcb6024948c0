-- Requeue a dead letter that has departed from another queue of the cluster (depart.lua). It arrives only once for each
-- replay, even if it has finished here since and its record is deleted.
--
-- ARGV   3 queue, 4 id, 5 record, 6 log, 7 its replay count at departure, 8 the deletion time of the source record
-- reply  1, or 0 if it had already arrived
-- moved:<id>  the replay count of the last arrival. It is kept as long as the source record may exist, and has no
--             TTL so that the server never evicts it
-- moved       ZSET of these ids by the time when they can be deleted (tidy.lua, delete_queue.lua)

local life = tonumber(ARGV[7]) + 1
local here, moved = task(ARGV[4]), redis.call('GET', H .. 'moved:' .. ARGV[4])
if moved and tonumber(moved) >= life then return 0 end
if here and ((here.numbers.replays or 0) >= life or here.state ~= 'F') then return 0 end
local q = queue(ARGV[3])
promote(q)
if here then -- it departed from here in an earlier replay, and may still hold its partition
  local f = get_partition(q, code(here))
  if f.exists and f.held_by == here.id then
    f.held_by = nil
    touch(q, f)
    update_eligibility(q, f)
  end
end
local t = parse(ARGV[4], ARGV[5])
T[t.id], t.arrived, t.replaces = t, true, here
set_text(t, 'moves_to', nil)
set_text(t, 'queue', q.name)
if ARGV[6] ~= '' then t.log, t.logged = ARGV[6], true end
requeue.failed(q, q, t, next_seq(), now)
release_missed_slots(q)
finish_operation(q)
write('SET', H .. 'moved:' .. t.id, I(life))
write('ZADD', H .. 'moved', I(max(now, tonumber(ARGV[8])) + 60000000), t.id)
commit()
return 1
