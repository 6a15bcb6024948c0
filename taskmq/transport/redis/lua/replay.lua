-- Requeue dead letters at the end of a ready list. A task that holds its partition keeps its position.
--
-- ARGV   3 the queue, or "" for each task's own queue, then the ids
-- reply  a character for each id: "1" replayed, "0" not a dead letter, "2" moving to another queue (depart.lua)
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids = load_batch(ARGV, 4)
local out = {}
for i = 1, #ids do
  local t = task(ids[i])
  out[i] = '0'
  if t and t.state == 'F' and t.texts.moves_to then
    out[i] = '2'
  elseif t and t.state == 'F' then
    out[i] = '1'
    local own = queue(t.texts.queue)
    local target = ARGV[3] == '' and own or queue(ARGV[3])
    if target ~= own then promote(own) end
    promote(target)
    if target ~= own then task_key.free(t, true) end
    local f = get_partition(own, code(t))
    local holds = f.exists and f.held_by == t.id
    if holds then
      f.held_by = nil
      touch(own, f)
    end
    if holds and target == own then
      requeue.failed(own, own, t, t.seq, available_at(t))
    else
      if holds then update_eligibility(own, f) end
      requeue.failed(own, target, t, next_seq(), now)
    end
    release_missed_slots(own)
    release_missed_slots(target)
  end
end
for i = 1, #QN do finish_operation(QN[i]) end
commit()
return concat(out)
