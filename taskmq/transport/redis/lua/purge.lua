-- Delete the records of finished tasks, and release any partitions that they hold.
--
-- ARGV   ids, each once
-- reply  for each id 1 if the record was deleted, else 0
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids, out = load_batch(ARGV, 3), {}
for i = 1, #ids do
  local t = task(ids[i])
  out[i] = 0
  if t and match(t.state, '[SFCE]') then
    local q = queue(t.texts.queue)
    local f = get_partition(q, code(t))
    if f.exists and f.held_by == t.id then
      promote(q)
      f.held_by = nil
      touch(q, f)
      update_eligibility(q, f)
    end
    delete(q, t)
    out[i] = 1
  end
end
for i = 1, #QN do finish_operation(QN[i]) end
commit()
return out
