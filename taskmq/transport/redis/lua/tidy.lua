-- Housekeeping of one queue: tasks that are due enter their lines, leases end, late tasks expire, and records are
-- deleted whose retention is over. One batch of each.
--
-- ARGV   3 queue, 4 how many of each at most
-- reply  {promoted, reaped, expired, deleted, 1 if there may be more}

-- Virtual time grows by one turn a round, and must stay below one priority in a turn's score. Long before that, all
-- tags are reduced together. Not to zero: there the tags of flows that wait behind virtual time would become equal.
local function turn_back(q)
  local by = q.v - 2 ^ 47
  q.v, q.j, q.plain.tag, q.dirty = 2 ^ 47, max(0, q.j - by), max(0, q.plain.tag - by), true
  know_flows(q)
  local function reduce(code, text)
    q.read_texts[code] = text
    local f = flow(q, code)
    f.tag = max(0, tag_of(q, f) - by)
    touch(q, f)
  end
  local texts = redis.call('HGETALL', K('flows', q.name))
  for i = 1, #texts, 2 do reduce(texts[i], texts[i + 1]) end
  local turns = sets_of_specs(q, 'turns')
  for i = 1, #turns do
    local entries = walk({turns[i]}, 1000, 1000)
    local code = entries()
    while code do
      if not q.flow_of[code] then reduce(code, false) end
      code = entries()
    end
  end
end

-- @body

if redis.call('EXISTS', K('state', ARGV[3])) == 0 then return {0, 0, 0, 0, 0} end -- only listed, never used
local q, most = queue(ARGV[3]), min(BATCH, tonumber(ARGV[4]))
local promoted, more = promote(q, most)
local reaped, more_ended = reap(q, most)
local expired, more_late = expire(q, most)
finish_verb(q)

local done, ids = walk({queue_set(q, 'done')}, 1, most), {}
while #ids < most do
  local id, at = done()
  if not id or at > now then break end
  ids[#ids + 1] = id
end
local more_done
ids, more_done = load_batch(ids)
for i = 1, #ids do
  local t = task(ids[i])
  if t and not t.deleted then delete(q, t) else zrem(queue_set(q, 'done'), ids[i]) end
end
local ended = walk({queue_set(q, 'keys')}, 1, most)
for _ = 1, most do
  local key, at = ended()
  if not key or at > now then break end
  zrem(queue_set(q, 'keys'), key)
  write('DEL', task_key.name(q.name, key))
end

if q.limited then limits.forget(most) end
if home then
  local moved = redis.call('ZRANGEBYSCORE', H .. 'moved', '-inf', I(now), 'LIMIT', '0', I(most))
  for i = 1, #moved do
    write('DEL', H .. 'moved:' .. moved[i])
    write('ZREM', H .. 'moved', moved[i])
  end
end
if q.v > 2 ^ 48 and q.aging == 0 then turn_back(q) end
commit()
more = more or more_ended or reaped >= most or more_late or more_done or #ids == BATCH
return {promoted, reaped, expired, #ids, more and 1 or 0}
