-- Return a queue's statistics. Read-only.
--
-- ARGV   3 queue
-- reply  {} if the queue does not exist. Otherwise:
--          its conf
--          "served,partitions,the time when the rate next allows a start, or nothing"
--          the numbers of scheduled, running, retrying and dead tasks
--          for each priority, since when the oldest task at the front has been ready, or ""
--          for each priority, the correction to the ready count in counts:<q>
--          counts:<q> and specs:<q>
--          1 if there were too many tasks to count that correction completely

local name = ARGV[3]
if redis.call('EXISTS', K('state', name)) == 0 then return {} end
load_queues({name}, true)
local q = Q[name]
local after, upto = '(' .. I(now), I(now)
local function counted(what, from, to) return redis.call('ZCOUNT', K(what, name), from, to) end

-- ── the tasks at the front ──

local oldest = {} -- by priority
local function look(m)
  local t = task(id_in(m))
  local at = t and (t.numbers.retry_at or available_at(t))
  if at and at < (oldest[t.priority] or at + 1) then oldest[t.priority] = at end
end
local function each_rank(entries, see)
  if q.aging > 0 then
    local m, s = entries(0, 10)
    if m then see(m, s) end
    return
  end
  for rank = 0, 9 do
    local m, s = entries(rank, rank + 1)
    if m then see(m, s) end
  end
end
local function first_of(key)
  return function(rank, upper)
    local r
    if q.aging > 0 then
      r = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')
    else
      r = redis.call('ZRANGEBYSCORE', key, I(rank * PB), '(' .. I(upper * PB), 'WITHSCORES', 'LIMIT', 0, 1)
    end
    return r[1], tonumber(r[2])
  end
end
local lines, turns = sets_of_specs(q, 'line'), sets_of_specs(q, 'turns')
for i = 1, #lines do each_rank(first_of(lines[i].key), look) end
local heads = {}
for i = 1, #turns do
  each_rank(first_of(turns[i].key), function(m, s)
    local rank = q.aging > 0 and 0 or floor(s / PB)
    local h = heads[rank]
    if not h or s < h[1] or (s == h[1] and before(m, h[2])) then heads[rank] = {s, m} end
  end)
end
for _, h in pairs(heads) do
  local head = redis.call('ZRANGE', K2('part', name, code_in_turn(q.aging > 0, h[2])), 0, 0)
  if head[1] then look(head[1]) end
end

-- ── tasks that the next claim would make ready: QueueRecord.overdue in memory/records.py ──

local function overdue(what, maximum)
  return redis.call('ZRANGEBYSCORE', K(what, name), '-inf', upto, 'WITHSCORES', 'LIMIT', 0, maximum)
end
local function waits_since(priority, at) oldest[priority] = min(tonumber(at), oldest[priority] or now) end
local first, retry = overdue('delayed', 1), overdue('retries', 1)
if retry[1] then
  local gap = first[1] and tonumber(retry[2]) - tonumber(first[2])
  if not gap or gap < 0 or (gap == 0 and before(retry[1], first[1])) then first = retry end
end
if first[1] then waits_since(priority_of_due(first[1]), first[2]) end
local block = overdue('blocks', 1)
local blocked_head = block[1] and redis.call('ZRANGE', K2('part', name, sub(block[1], 9)), 0, 0)[1]
if blocked_head then waits_since(tonumber(priority_in(blocked_head)), block[2]) end
local expired = overdue('leases', 10000)
for i = 1, #expired, 2 do waits_since(priority_of_due(lease_member.due_member(expired[i])), expired[i + 1]) end

-- ── due tasks that are not promoted yet, and ready tasks that still await their retry ──

local by_priority, lagging = {}, 0
for p = 0, 9 do by_priority[p] = 0 end
local function tally(what, from, to, by)
  local at = 0
  while at < 10000 do
    local got = redis.call('ZRANGEBYSCORE', K(what, name), from, to, 'LIMIT', at, 1000)
    for i = 1, #got do
      local p = priority_of_due(got[i])
      by_priority[p] = by_priority[p] + by
    end
    if #got < 1000 then return end
    at = at + 1000
  end
  lagging = 1
end
if q.due and q.due <= now then
  tally('delayed', '-inf', upto, 1)
  tally('retries', '-inf', upto, 1)
end
local in_place = counted('inplace', after, '+inf')
if in_place > 0 then tally('inplace', after, '+inf', -1) end

local at = next_start_at(q)
local priorities, since = {}, {}
for p = 0, 9 do
  priorities[#priorities + 1] = I(by_priority[p])
  since[#since + 1] = oldest[p] and I(oldest[p]) or ''
end
return {
  q.conf or '', format('%.17g', q.served) .. ',' .. I(q.flows) .. ',' .. (at and I(at) or ''),
  counted('delayed', after, '+inf'), redis.call('ZCARD', K('leases', name)),
  counted('retries', after, '+inf') + in_place, redis.call('ZCARD', K('dead', name)), concat(since, ','),
  concat(priorities, ','), redis.call('HGETALL', K('counts', name)), redis.call('HGETALL', K('specs', name)),
  lagging
}
