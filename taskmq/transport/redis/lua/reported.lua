-- Give aborted tasks their normal deletion time, after a worker has reported them (transport/aborted.py).
--
-- ARGV   ids, each once
-- reply  1 for each id
--        The reply is shorter than the list of ids if the records are large; the caller sends the rest again.

local ids, out = load_batch(ARGV, 3), {}
for i = 1, #ids do
  local t = task(ids[i])
  if t and match(t.state, '[FCE]') then zadd(queue_set(queue(t.texts.queue), 'done'), t.id, t.numbers.delete_at) end
  out[i] = 1
end
commit()
return out
