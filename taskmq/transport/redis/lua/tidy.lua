-- Maintain one queue: promote due tasks, reap expired leases, expire tasks and delete records past their retention, one
-- batch of each.
--
-- ARGV   3 queue, 4 the batch size, 5 the latest expiry time of the leases to reap, or "" for all
-- reply  {promoted, reaped, expired, deleted, 1 if there may be more}

-- Virtual time grows by one turn in each round, and must stay below the score increment of one priority. Long before it
-- gets there, all tags are reduced by the same amount. They are not reduced to zero, which would make the tags of
-- partitions behind virtual time equal.
local function turn_back(q)
  local by = q.v - 2 ^ 47
  q.v, q.j, q.plain.tag, q.dirty = 2 ^ 47, max(0, q.j - by), max(0, q.plain.tag - by), true
  cache_partitions(q)
  local function reduce(code, text)
    q.read_texts[code] = text
    local f = get_partition(q, code)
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
      if not q.partition_of[code] then reduce(code, false) end
      code = entries()
    end
  end
end

-- @body

if redis.call('EXISTS', K('state', ARGV[3])) == 0 then return {0, 0, 0, 0, 0} end -- indexed but never used
local q, maximum = queue(ARGV[3]), min(BATCH, tonumber(ARGV[4]))
local promoted, more = promote(q, maximum)
local reaped, more_ended = reap(q, maximum, tonumber(ARGV[5]))
local expired, more_late = expire(q, maximum)
finish_operation(q)

local done, ids = walk({queue_set(q, 'done')}, 1, maximum), {}
while #ids < maximum do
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
local ended = walk({queue_set(q, 'keys')}, 1, maximum)
for _ = 1, maximum do
  local key, at = ended()
  if not key or at > now then break end
  zrem(queue_set(q, 'keys'), key)
  write('DEL', task_key.name(q.name, key))
end

if q.limited then limits.forget(maximum) end
if home then
  local moved = redis.call('ZRANGEBYSCORE', H .. 'moved', '-inf', I(now), 'LIMIT', '0', I(maximum))
  for i = 1, #moved do
    write('DEL', H .. 'moved:' .. moved[i])
    write('ZREM', H .. 'moved', moved[i])
  end
end
if q.v > 2 ^ 48 and q.aging == 0 then turn_back(q) end
commit()
more = more or more_ended or reaped >= maximum or more_late or more_done or #ids == BATCH
return {promoted, reaped, expired, #ids, more and 1 or 0}
