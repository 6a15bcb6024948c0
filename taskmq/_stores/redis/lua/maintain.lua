-- Maintain one queue: promote due tasks, reap expired leases, expire tasks and delete records past their retention, one
-- batch of each.
--
-- ARGV   3 queue, 4 the batch size, 5 the latest expiry time of the leases to reap, or "" for all
-- reply  {promoted, reaped, expired, deleted, 1 if there may be more, the ids of the retired records
--        (Store.take_retired_ids), separated by spaces}. A list of crashes may follow (ending.lua)

-- A clock grows by one turn in each round, and must stay below the score increment of one priority. Long before it gets
-- there, the clock and the tags and accounts of its priority are reduced by the same amount. Reducing them to zero
-- would make the tags of partitions behind the clock equal.
local function rebase_clocks(queue)
  local clocks, new_time, reductions = Clocks.of_queue(queue), Clocks.MAX_TIME / 2, {}
  for number = 0, 9 do
    local priority = int_text(number)
    local by = max(0, max(clocks:get(priority), queue.v) - new_time)
    reductions[priority] = by
    if by > 0 then
      clocks:set(priority, new_time)
      clocks:set('u' .. priority, max(0, clocks:unpartitioned_tag(priority) - by))
    end
  end
  local by = max(0, queue.v - new_time)
  queue.v, queue.j, queue.plain.tag = queue.v - by, max(0, queue.j - by), max(0, queue.plain.tag - by)
  queue.dirty, clocks.minimum = true, queue.v
  local function reduce_accounts(flow)
    local accounts = flow.durations and flow.durations.accounts or NONE
    for priority, account in pairs(accounts) do accounts[priority] = max(0, account - reductions[priority]) end
  end
  reduce_accounts(details.of(queue, queue.plain))
  cache_partitions(queue)
  local function reduce(code, text)
    queue.read_texts[code] = text
    local partition = get_partition(queue, code)
    local priority = partition.tag_priority -- nil if it gets a new tag before its next turn
    partition.tag = priority and max(0, tag_of(queue, partition) - reductions[priority]) or 0
    partition.places = nil
    reduce_accounts(partition)
    touch(queue, partition)
  end
  local texts = redis.call('HGETALL', queue_key('flows', queue.name))
  for i = 1, #texts, 2 do reduce(texts[i], texts[i + 1]) end
  local turns = sets_of_specs(queue, 'turns')
  for i = 1, #turns do
    local entries = walk({turns[i]}, 1000, 1000)
    for member in entries do
      local code = code_in_turn(queue.aging > 0, member)
      if not queue.partition_of[code] then reduce(code, false) end
    end
  end
end

-- @body

local queue_name, batch_size, reap_until = ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])

if redis.call('EXISTS', queue_key('state', queue_name)) == 0 then return {0, 0, 0, 0, 0, ''} end -- never used
local queue, maximum = load_queue(queue_name), min(BATCH, batch_size)
local promoted, has_more = promote(queue, maximum)
has_more = has_more or due_lines.tidy(queue)
local reaped, more_reaped = reap(queue, maximum, reap_until)
local expired, more_expired = expire(queue, maximum)
finish_operation(queue)

local done, ids = walk({queue_set(queue, 'done')}, 1, maximum), {}
while #ids < maximum do
  local id, delete_at = done()
  if not id or delete_at > now then break end
  ids[#ids + 1] = id
end
local more_done
ids, more_done = load_batch(ids)
local deleted_count, retired_ids = #ids, {}
for i = 1, #ids do
  local task = load_task(ids[i])
  if not task or task.deleted then
    zrem(queue_set(queue, 'done'), ids[i])
  elseif endings.is_job_record(queue, task) then -- port of postponement_of in values/endings.py
    set(task, 'delete_at', now + (now - task.numbers.finished_at > 3600e6 and 3600e6 or 60e6))
    zadd(queue_set(queue, 'done'), task.id, task.numbers.delete_at)
    change(task)
    deleted_count, retired_ids[#retired_ids + 1] = deleted_count - 1, task.id
  elseif not endings.end_retention(queue, task) then
    deleted_count = deleted_count - 1
  end
end
local ended = walk({queue_set(queue, 'keys')}, 1, maximum)
for _ = 1, maximum do
  local key, delete_at = ended()
  if not key or delete_at > now then break end
  zrem(queue_set(queue, 'keys'), key)
  write('DEL', task_key.name(queue.name, key))
end

if has_had_limits(queue) then limits.forget(maximum) end
if slot_name then
  local moved =
    redis.call('ZRANGEBYSCORE', shared_prefix .. 'moved', '-inf', int_text(now), 'LIMIT', '0', int_text(maximum))
  for i = 1, #moved do
    write('DEL', shared_prefix .. 'moved:' .. moved[i])
    write('ZREM', shared_prefix .. 'moved', moved[i])
  end
end
if Clocks.are_used(queue) and Clocks.of_queue(queue):is_near_end() then rebase_clocks(queue) end
commit()
has_more = has_more or more_reaped or reaped >= maximum or more_expired or more_done or #ids == BATCH
return endings.with_crashes({promoted, reaped, expired, deleted_count, has_more and 1 or 0, concat(retired_ids, ' ')})
