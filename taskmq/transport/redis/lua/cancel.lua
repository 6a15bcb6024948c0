-- Cancel waiting tasks and ask running ones to stop.
--
-- ARGV   3 "" or an outcome (line 5 of a record) for the waiting tasks, then the ids. With an outcome, running
--        tasks are unaffected
-- reply  for each id, its new state letter (format.lua), or "" if there is no such task. With an outcome, 1 if
--        the task was cancelled and 0 otherwise.
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids, outcome = load_batch(ARGV, 4), ARGV[3] ~= '' and ARGV[3]
local out = {}
for i = 1, #ids do
  local t = task(ids[i])
  if not t then
    out[i] = outcome and 0 or ''
  else
    local q, state = queue(t.texts.queue), t.state
    if not match(t.state, '[SFCE]') then
      promote(q)
      local f = get_partition(q, code(t))
      if t.state == 'R' then
        if not outcome then
          t.cancel = true
          change(t)
        end
      else
        local in_partition = t.state ~= 'D'
        drop(q, t, f)
        finish(q, t, 'C', outcome)
        if in_partition then update_eligibility(q, f) end
        release_missed_slots(q)
      end
    end
    out[i] = not outcome and t.state or t.state ~= state and 1 or 0
    if t.deleted then T[t.id] = false end
  end
end
for i = 1, #QN do finish_operation(QN[i]) end
commit()
return out
