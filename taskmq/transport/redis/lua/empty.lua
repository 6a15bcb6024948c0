-- Cancel the first tasks in a queue's ready lists. Workflow steps are skipped, because they must be cancelled from last
-- to first. Plain tasks are cancelled by string operations, in a third of the time.
--
-- ARGV   3 queue, 4 the highest seq to cancel, 5 how many tasks to examine
-- reply  the number cancelled

if redis.call('EXISTS', K('state', ARGV[3])) == 0 then return 0 end
local q, last, maximum = queue(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5])
local entries, members, lines, ids = walk(sets_of_specs(q, 'line'), maximum, maximum), {}, {}, {}
for _ = 1, maximum do
  local m, _, line = entries()
  if not m then break end
  local id, i = id_in(m), #ids + 1
  if number(seq_in(m)) <= last and not is_step(id) then members[i], lines[i], ids[i] = m, line, id end
end
ids = load_batch(ids)

local n, done, until_us = 0, queue_set(q, 'done'), now + 7 * DAY
local times = 'f' .. I(now) .. 'z' .. I(until_us)
for i = 1, #ids do
  local id, m = ids[i], members[i]
  local text = not q.limited and raw[id] and as_text.cancelled(raw[id], times)
  if text then
    sets[#sets + 1], sets[#sets + 2] = H .. 't:' .. id, text
    zrem(lines[i], m)
    zadd(done, id, until_us)
    count(q, 'r' .. priority_in(m), -1)
    count(q, 'h' .. idle.digits(spec_in(m)), -1)
    n = n + 1
  elseif task(id) then
    drop(q, task(id), q.plain)
    finish(q, task(id), 'C')
    n = n + 1
  end
end
update_eligibility(q, q.plain)
finish_operation(q)
commit()
return n
