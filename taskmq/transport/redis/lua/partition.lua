-- Operator actions on a partition: pause, resume, release it from the dead letter that holds it, or skip its head.
--
-- ARGV   3 action, 4 queue, 5 code
-- reply  1, or 0 if there was nothing to do

local q = queue(ARGV[4])
local done = 1
promote(q)
local f = get_partition(q, ARGV[5])

if ARGV[3] == 'pause' or ARGV[3] == 'resume' then
  f = partition_or_new(q, ARGV[5])
  f.paused = ARGV[3] == 'pause'
  touch(q, f)
  update_eligibility(q, f)
elseif ARGV[3] == 'release' then
  if f.exists and f.held_by then
    local t = task(f.held_by)
    f.held_by = nil
    touch(q, f)
    if t then requeue.failed(q, q, t, t.seq, available_at(t)) else update_eligibility(q, f) end
  else
    done = 0
  end
elseif not f.exists or f.running > 0 or not (f.held_by or f.parked or has_ready_tasks(q, f)) then
  done = 0
else
  if not f.held_by then
    local m, s = zfirst(f.line)
    if f.parked and (not m or sorts_before(f.parked_score, f.parked, s, m)) then m = f.parked end
    local t = task(id_in(m))
    drop(q, t, f)
    unblock(q, f)
    finish(q, t, 'F', '"reason":"skipped","error":"an operator skipped it"')
  end
  f.held_by = nil
  touch(q, f)
  update_eligibility(q, f)
end
finish_operation(q)
commit()
return done
