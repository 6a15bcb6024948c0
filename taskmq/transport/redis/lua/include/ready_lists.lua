-- Ready lists and timers: where a task waits, and how it moves between them. Port of QueueRecord in memory/records.py.
--
-- These sets contain due members (format.lua):
-- delayed:<q>   ZSET by available_at: tasks that are due later
-- retries:<q>   ZSET by retry_at: tasks that await a retry outside their ready list
-- inplace:<q>   ZSET by retry_at: ready or parked tasks that await a retry; users see them as RETRYING until then
-- expiring:<q>  ZSET by expires_at: all waiting tasks that have an expiry
--
-- counts:<q>    HASH r<priority> → ready or parked tasks, h<spec> → unfinished tasks

local in_place, make_ready, wait_until, wait_for_slot, park, enter, leave, drop
local release_missed_slots, promote, return_parked
do

local MAX_CHECKED = 100 -- how many ready tasks of a stopped partition are checked for limits

local function ready_list_of(q, t, f)
  if f.plain then return ready_list_of_spec(q, t.spec) end
  return f.line
end

local function watch_expiry(q, t)
  if t.numbers.expires_at then
    zadd(queue_set(q, 'expiring'), due_member(t), t.numbers.expires_at)
    falls_due(q, t.numbers.expires_at)
  end
end

function in_place(q, t)
  count(q, 'r' .. t.priority, 1)
  t.worker, t.started_at = '', nil
  local retry_at = t.numbers.retry_at
  if retry_at and retry_at > now then zadd(queue_set(q, 'inplace'), due_member(t), retry_at) end
  watch_expiry(q, t)
  change(t)
end

local function out_of_place(q, t)
  count(q, 'r' .. t.priority, -1)
  if t.numbers.retry_at then zrem(queue_set(q, 'inplace'), due_member(t)) end
end

-- Insert a task in its ready list. `update_eligibility` then decides whether its partition may run.
function make_ready(q, t, f)
  t.state = 'W'
  zadd(ready_list_of(q, t, f), ready_member(t), score(q, t))
  mark_live(q)
  if not f.ordered then wake(q.name, 1) end
  in_place(q, t)
end

-- Keep a task out of its ready list until `due`. The state is D before its first start, and A for a retry.
function wait_until(q, t, state, due)
  t.state, t.worker, t.started_at = state, '', nil
  zadd(queue_set(q, state == 'D' and 'delayed' or 'retries'), due_member(t), due)
  falls_due(q, due)
  watch_expiry(q, t)
  change(t)
end

-- Adjust the number of a partition's tasks that wait outside its ready list.
local function count_aside(q, f, by)
  if f.plain then return end
  f.aside = f.aside + by
  touch(q, f)
end

-- Keep a task out of its ready list until its limit has a slot. This blocks an ordered partition. m and s are its ready
-- member and score.
function wait_for_slot(q, f, m, s, key, n)
  count_aside(q, f, 1)
  if f.ordered then add_parked(q, f, s, m) end
  limits.park(q, m, s, key, n, f.code, f.weight)
end

function park(q, t, f)
  t.state = 'P'
  wait_for_slot(q, f, ready_member(t), score(q, t), limit_of(t))
  in_place(q, t)
end

local function unpark(q, t, f)
  count_aside(q, f, -1)
  if f.ordered then drop_parked(q, f, ready_member(t)) end
  limits.unpark(q, t)
end

-- Apply the weight and max_running that a task sets on its partition.
local function configure_partition(q, f, t)
  local weight, max_running = t.numbers.weight or f.weight, t.numbers.max_running or f.max_running
  if weight ~= f.weight or max_running ~= f.max_running then
    f.weight, f.max_running = weight, max_running
    touch(q, f)
  end
end

-- Make a due task ready, or park it if its limit has no free slot.
function enter(q, t)
  local f = partition_or_new(q, code(t))
  if not f.plain then configure_partition(q, f, t) end
  local key, n = limit_of(t)
  if key then
    if not q.limited then q.limited, q.dirty = true, true end
    if not f.ordered and limits.free(key, n) <= 0 then
      park(q, t, f)
      return update_eligibility(q, f)
    end
  end
  if f.ordered and f.live and q.limited then
    local m, s = zfirst(f.line)
    if has_limit(q, spec_in(m)) and sorts_before(score(q, t), ready_member(t), s, m) then
      limits.missed(q, task(id_in(m))) -- the more urgent task displaces the head
    end
  end
  make_ready(q, t, f)
  update_eligibility(q, f)
end

-- Remove a waiting task from whichever set holds it.
function leave(q, t, f)
  if t.numbers.expires_at then zrem(queue_set(q, 'expiring'), due_member(t)) end
  if t.state == 'W' then
    zrem(ready_list_of(q, t, f), ready_member(t))
    out_of_place(q, t)
  elseif t.state == 'P' then
    unpark(q, t, f)
    out_of_place(q, t)
  elseif t.state == 'D' then
    zrem(queue_set(q, 'delayed'), due_member(t))
  else
    zrem(queue_set(q, 'retries'), due_member(t))
    count_aside(q, f, -1)
  end
end

-- Permanently remove a waiting task that is cancelled, expired or skipped.
function drop(q, t, f)
  local was_ready = t.state == 'W'
  leave(q, t, f)
  if was_ready then limits.missed(q, t) end
  if f.ordered and f.blocked_until and f.blocked_seq == t.seq then unblock(q, f) end -- the block was its delay
end

-- At the end of a call, give up the limit slots counted for the first ready tasks of the partitions that the call
-- stopped or filled, so that other tasks may use them.
function release_missed_slots(q)
  local list = q.stopped
  if #list == 0 then return end
  q.stopped = NONE
  if not q.limited then return end
  for i = 1, #list do
    local f = list[i]
    if not f.live and f.exists then
      local entries, ids = walk(f.plain and sets_of_specs(q, 'line') or {f.line}, MAX_CHECKED, MAX_CHECKED), {}
      for _ = 1, MAX_CHECKED do
        local m = entries()
        if not m then break end
        if has_limit(q, spec_in(m)) then ids[#ids + 1] = id_in(m) end
      end
      load_tasks(ids)
      for k = 1, #ids do limits.missed(q, task(ids[k])) end
    end
  end
end

local effort -- this call's promotion cost so far: 1 for a task, or 2 if it has a partition or a limit
resets[#resets + 1] = function() effort = 0 end

-- Return the next k due members, each with its set, and load their tasks and partitions. The second result is true if
-- the page was cut short because the records are large.
local function due_page(q, entries, blocks, k)
  local page, ids = {}, {}
  while #page < k do
    local m, s, z = entries()
    if not m or s > now then break end
    page[#page + 1] = {m, z}
    if z ~= blocks then ids[#ids + 1] = id_in(m) end
  end
  local loaded, cut = load_batch(ids)
  for _ = #loaded + 1, #ids do
    while table.remove(page)[2] == blocks do end
  end
  load_with_partitions(q, loaded)
  return page, cut
end

local function enter_due(q, t, m, aside)
  local f = get_partition(q, code(t))
  if t.numbers.expires_at then zrem(queue_set(q, 'expiring'), m) end
  if aside then count_aside(q, f, -1) end
  enter(q, t)
  effort = effort + ((not f.plain or t.texts.limit) and 2 or 1)
end

local function free_due(q, f)
  f.blocked_until, f.blocked_seq = nil, nil
  touch(q, f)
  update_eligibility(q, f)
  effort = effort + 2
end

-- Make due tasks ready and unblock due partitions, ordered by due time and then seq. Returns the count, and whether
-- there may be more.
function promote(q, maximum)
  maximum = maximum or BATCH
  if not q.due or q.due > now then return 0, false end
  if effort >= BATCH then return 0, true end
  local delayed, retries, blocks = queue_set(q, 'delayed'), queue_set(q, 'retries'), queue_set(q, 'blocks')
  local entries, done = walk({delayed, retries, blocks}, 1, HALF), 0
  while done < maximum and effort < BATCH do
    local asked = min(HALF, maximum - done)
    local page, cut = due_page(q, entries, blocks, asked)
    for i = 1, #page do
      local m, z = page[i][1], page[i][2]
      local t = z ~= blocks and task(id_in(m))
      zrem(z, m)
      if z == blocks then
        free_due(q, blocked_partition(q, m))
      elseif t then
        enter_due(q, t, m, z == retries)
      end
    end
    done = done + #page
    if cut then effort = BATCH elseif #page < asked then return done, false end
  end
  return done, true
end

-- Move up to `maximum` parked tasks that may have a free slot back to their ready lists. Returns the count.
function return_parked(q, maximum)
  if not q.limited then return 0 end
  local moved, opened, owing = 0, limits.open(q, maximum), limits.owing_lines(q)
  for i = 1, #owing do
    load_with_partitions(q, limits.owed_ids(q, owing[i], maximum - moved))
    while moved < maximum do
      local m = limits.first_owed(q, owing[i])
      if not m then break end
      local t = task(id_in(m))
      local f = get_partition(q, code(t))
      leave(q, t, f)
      make_ready(q, t, f)
      update_eligibility(q, f)
      moved = moved + 1
      -- If this task cannot use the slot now, the next one is unparked as well.
      if f.plain or (f.live and not (f.ordered and zfirst(f.line) ~= m)) then limits.returned(q, owing[i]) end
    end
  end
  return max(moved, opened)
end

end
