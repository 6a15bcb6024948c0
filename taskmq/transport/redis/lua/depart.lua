-- Move a dead letter to a queue in another slot of a cluster. The first call marks it with its destination, after which
-- it cannot be replayed anywhere else. Once it has arrived (arrive.lua), a second call deletes it here.
--
-- The replay count identifies each move: a task that departs after y replays arrives with y + 1. Any process can
-- therefore repeat any step at any time without affecting another replay.
--
-- ARGV   3 queue, 4 id, 5 the destination queue, or "" to delete the task here, 6 its replay count at departure
-- reply  {} if there is nothing to do, else {destination, record, log, replay count, deletion time}

local t = task(ARGV[4])
if not t or t.state ~= 'F' then return {} end
local q = queue(ARGV[3])
if ARGV[5] == '' then
  if not t.texts.moves_to or (t.numbers.replays or 0) ~= tonumber(ARGV[6]) then return {} end
  delete(q, t)
elseif not t.texts.moves_to then
  promote(q)
  task_key.free(t, true)
  local f = get_partition(q, code(t))
  if f.exists and f.held_by == t.id then
    f.held_by = nil
    touch(q, f)
    update_eligibility(q, f)
  end
  set_text(t, 'moves_to', ARGV[5])
  change(t)
  release_missed_slots(q)
  finish_operation(q)
end
local log = redis.call('GET', H .. 'log:' .. t.id)
local reply = {t.texts.moves_to, record(t), log or '', I(t.numbers.replays or 0), I(t.numbers.delete_at)}
commit()
return reply
