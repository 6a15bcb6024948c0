-- Making a failed or delayed task ready on request.

local requeue = {}

-- Requeue a dead letter with a new retry budget. Port of _revive in memory/inspect.py.
-- `from` is its current queue, and q is its destination.
function requeue.failed(from, q, t, new_seq, available)
  if is_step(t.id) then steps.count_replay(t.id, (t.numbers.replays or 0) + 1) end
  zrem(queue_set(from, 'done'), t.id)
  zrem(queue_set(from, 'dead'), t.id)
  if q ~= from then set_text(t, 'queue', q.name) end
  local spec = spec_of(q, t.texts)
  t.seq, t.spec, t.spec_letters = new_seq, spec, two(spec)
  t.outcome, t.progress, t.started_at, t.attempts, t.claim = '', '', nil, 0, ''
  local gone = {
    'finished_at', 'delete_at', 'retry_at', 'expires_at', 'deadline_at', 'blamed', 'expiries', 'available_at'
  }
  for i = 1, #gone do set(t, gone[i], nil) end
  if available ~= t.numbers.created_at then set(t, 'available_at', available) end
  set(t, 'replays', (t.numbers.replays or 0) + 1)
  count(q, 'h' .. spec, 1)
  change(t)
  enter(q, t)
  task_key.take(q, t)
end

-- Make an unfinished task due now. Return false if it is not delayed, or waits for workflow steps.
function requeue.delayed(t)
  local due_at = max(available_at(t), t.numbers.retry_at or 0)
  if t.state == 'R' or due_at <= now or due_at >= steps.UNKNOWN then return false end
  local q = queue(t.texts.queue)
  promote(q)
  local f = get_partition(q, code(t))
  local in_line = t.state == 'W' -- it is in the ready list of an ordered partition that it blocks
  leave(q, t, f)
  if t.numbers.retry_at then set(t, 'retry_at', now) end
  if in_line then
    make_ready(q, t, f)
    if f.blocked_seq == t.seq then unblock(q, f) end
    update_eligibility(q, f)
  else
    set(t, 'available_at', now)
    enter(q, t)
  end
  finish_operation(q)
  return true
end
