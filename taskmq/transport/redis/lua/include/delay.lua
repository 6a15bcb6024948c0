-- Make an unfinished task due now. Return false if it is not delayed, or waits for workflow steps.
local function end_delay(t)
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
