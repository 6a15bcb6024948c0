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
--          how many of the scheduled, and of the retrying tasks wait for workflow steps

local name = ARGV[3]

if redis.call('EXISTS', queue_key('state', name)) == 0 then return {} end
load_queues({name}, true)
local queue = queues[name]
local after, until_now = '(' .. int_text(now), int_text(now)
local function count_between(kind, from, to) return redis.call('ZCOUNT', queue_key(kind, name), from, to) end
local function count_waiting(kind) return count_between(kind, '8000000000000000', '+inf') end -- UNKNOWN in state.py

-- ── the tasks at the front ──

local oldest = {} -- by priority
local function record_oldest(member)
  local task = load_task(id_in(member))
  local time = task and (task.numbers.retry_at or available_at(task))
  if time and time < (oldest[task.priority] or time + 1) then oldest[task.priority] = time end
end
local function each_rank(entries, visit)
  if queue.aging > 0 then
    local member, score = entries(0, 10)
    if member then visit(member, score) end
    return
  end
  for rank = 0, 9 do
    local member, score = entries(rank, rank + 1)
    if member then visit(member, score) end
  end
end
local function first_of(key)
  return function(rank, upper)
    local entry
    if queue.aging > 0 then
      entry = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')
    else
      entry = redis.call('ZRANGEBYSCORE', key, int_text(rank * PRIORITY_STEP), '(' .. int_text(upper * PRIORITY_STEP),
        'WITHSCORES', 'LIMIT', 0, 1)
    end
    return entry[1], tonumber(entry[2])
  end
end
local ready_lists, turns = sets_of_specs(queue, 'line'), sets_of_specs(queue, 'turns')
for i = 1, #ready_lists do each_rank(first_of(ready_lists[i].key), record_oldest) end
local heads = {}
for i = 1, #turns do
  each_rank(first_of(turns[i].key), function(member, score)
    local rank = queue.aging > 0 and 0 or floor(score / PRIORITY_STEP)
    local best = heads[rank]
    if not best or score < best[1] or (score == best[1] and bytes_precede(member, best[2])) then
      heads[rank] = {score, member}
    end
  end)
end
for _, best in pairs(heads) do
  local head = redis.call('ZRANGE', object_key('part', name, code_in_turn(queue.aging > 0, best[2])), 0, 0)
  if head[1] then record_oldest(head[1]) end
end

-- ── tasks that the next claim would make ready ──

local function overdue(kind, maximum)
  return redis.call('ZRANGEBYSCORE', queue_key(kind, name), '-inf', until_now, 'WITHSCORES', 'LIMIT', 0, maximum)
end
local function waits_since(priority, time) oldest[priority] = min(tonumber(time), oldest[priority] or now) end
local first, retry = overdue('delayed', 1), overdue('retries', 1)
if retry[1] then
  local gap = first[1] and tonumber(retry[2]) - tonumber(first[2])
  if not gap or gap < 0 or (gap == 0 and bytes_precede(retry[1], first[1])) then first = retry end
end
if first[1] then waits_since(priority_of_due(first[1]), first[2]) end
local block = overdue('blocks', 1)
local blocked_head = block[1] and redis.call('ZRANGE', object_key('part', name, sub(block[1], 9)), 0, 0)[1]
if blocked_head then waits_since(tonumber(priority_in(blocked_head)), block[2]) end
local expired = overdue('leases', 10000)
for i = 1, #expired, 2 do waits_since(priority_of_due(lease_member.due_member(expired[i])), expired[i + 1]) end

-- ── due tasks that are not promoted yet, and ready tasks that still await their retry ──

local by_priority, lagging = {}, 0
for priority = 0, 9 do by_priority[priority] = 0 end
local function tally(kind, from, to, by)
  local offset = 0
  while offset < 10000 do
    local members = redis.call('ZRANGEBYSCORE', queue_key(kind, name), from, to, 'LIMIT', offset, 1000)
    for i = 1, #members do
      local priority = priority_of_due(members[i])
      by_priority[priority] = by_priority[priority] + by
    end
    if #members < 1000 then return end
    offset = offset + 1000
  end
  lagging = 1
end
if queue.due and queue.due <= now then
  tally('delayed', '-inf', until_now, 1)
  tally('retries', '-inf', until_now, 1)
end
local in_place = count_between('inplace', after, '+inf')
if in_place > 0 then tally('inplace', after, '+inf', -1) end

local time = next_start_at(queue)
local priorities, since = {}, {}
for priority = 0, 9 do
  priorities[#priorities + 1] = int_text(by_priority[priority])
  since[#since + 1] = oldest[priority] and int_text(oldest[priority]) or ''
end
return {
  queue.conf or '',
  format('%.17g', queue.served) .. ',' .. int_text(queue.flows) .. ',' .. (time and int_text(time) or ''),
  count_between('delayed', after, '+inf'), redis.call('ZCARD', queue_key('leases', name)),
  count_between('retries', after, '+inf') + in_place, redis.call('ZCARD', queue_key('dead', name)), concat(since, ','),
  concat(priorities, ','), redis.call('HGETALL', queue_key('counts', name)),
  redis.call('HGETALL', queue_key('specs', name)), lagging,
  count_waiting('delayed'), count_waiting('retries') + count_waiting('inplace')
}
