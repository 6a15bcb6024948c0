-- Ready lists and timers: where a task waits, and how it moves between them.
--
-- These sets contain due members (format.lua):
-- delayed:<q>   ZSET by available_at: tasks that are due later
-- retries:<q>   ZSET by retry_at: tasks that await a retry outside their ready list
-- inplace:<q>   ZSET by retry_at: ready or parked tasks that await a retry; users see them as RETRYING until then
-- expiring:<q>  ZSET by expires_at: all waiting tasks that have an expiry
--
-- counts:<q>    HASH r<priority> → ready or parked tasks, h<spec> → unfinished tasks
--
-- @export drop enter enter_late
-- @export in_place leave make_ready park promote release_missed_slots return_parked wait_for_slot wait_until
-- @export enter_due free_due promote_in_turns promote_task

local MAX_CHECKED = 100 -- how many ready tasks of a stopped partition are checked for limits
local TURN = 8 -- how many retries and blocks end in a claim behind a backlog

local function ready_list_of(queue, task, partition)
  if partition.plain then return ready_list_of_spec(queue, task.spec) end
  return partition.line
end

local function behind_set(queue, task) return zset(object_key('behind', queue.name, task.texts.customer)) end

local function watch_expiry(queue, task)
  if task.numbers.expires_at then
    zadd(queue_set(queue, 'expiring'), due_member(task), task.numbers.expires_at)
    falls_due(queue, task.numbers.expires_at)
  end
end

local function in_place(queue, task)
  count(queue, 'r' .. int_text(task.priority), 1)
  task.worker, task.started_at = '', nil
  local retry_at = task.numbers.retry_at
  if retry_at and retry_at > now then zadd(queue_set(queue, 'inplace'), due_member(task), retry_at) end
  watch_expiry(queue, task)
  change(task)
end

local function out_of_place(queue, task)
  count(queue, 'r' .. int_text(task.priority), -1)
  if task.numbers.retry_at then zrem(queue_set(queue, 'inplace'), due_member(task)) end
end

-- Insert a task in its ready list. `update_eligibility` then decides whether its partition may run.
local function make_ready(queue, task, partition)
  task.state = 'W'
  local member = ready_member(task)
  zadd(ready_list_of(queue, task, partition), member, ordered.score(queue, task))
  mark_live(queue)
  if not partition.ordered then wake_for_task(queue, member) end
  if task.texts.customer and partition.ordered then zadd(behind_set(queue, task), member, 0) end
  in_place(queue, task)
end

-- Keep a task out of its ready list until `due`. The state is D before its first start, and A for a retry.
local function wait_until(queue, task, state, due)
  task.state, task.worker, task.started_at = state, '', nil
  zadd(queue_set(queue, state == 'D' and 'delayed' or 'retries'), due_member(task), due)
  if state == 'D' then due_lines.change(queue, task, zadd) end
  falls_due(queue, due)
  watch_expiry(queue, task)
  change(task)
end

-- Adjust the number of a partition's tasks that wait outside its ready list.
local function count_aside(queue, partition, by)
  if partition.plain then return end
  partition.aside = partition.aside + by
  touch(queue, partition)
end

-- Keep a task out of its ready list until its limit has a slot. This blocks an ordered partition. `member` and `score`
-- are its entry in the ready list.
local function wait_for_slot(queue, partition, member, score, numbers, texts)
  count_aside(queue, partition, 1)
  if partition.ordered then ordered.add_parked(queue, partition, score, member) end
  limits.park(queue, member, ordered.ready_score(score), numbers, texts,
    time_share.weight_at_key(queue, partition, texts, priority_in(member)))
end

local function park(queue, task, partition)
  task.state = 'P'
  wait_for_slot(queue, partition, ready_member(task), ordered.score(queue, task), task.numbers, task.texts)
  in_place(queue, task)
end

local function unpark(queue, task, partition)
  count_aside(queue, partition, -1)
  if partition.ordered then ordered.drop_parked(queue, partition, ready_member(task)) end
  limits.unpark(queue, task)
end

-- Make a due task ready, or park it if its limit has no free slot. `settings` replaces those that the task declares.
local function enter(queue, task, settings)
  if task.state == 'A' or task.state == 'R' then settings = NONE end -- it has declared them when it first became due
  local partition = partition_or_new(queue, partition_code(task))
  if task.texts.customer and partition.ordered then
    partition.has_customers = true
    if settings ~= NONE then customers.declare(queue, task, settings) end
  elseif settings and not partition.plain then
    partition_settings.declare(queue, partition, settings, settings.rate)
  elseif not partition.plain then
    partition_settings.declare(queue, partition, task.numbers, task.texts.partition_rate)
  end
  if task.texts.limit then
    if not queue.limited then queue.limited, queue.dirty = true, true end
    -- A task joins the line of its key only from the front of its flow, and needs a token for that under a rate.
    local may_park = not partition.ordered and not partition.rate and partition.blocked_seq ~= task.seq
      and not (Clocks.are_used(queue) and has_ready_tasks(queue, partition))
    if may_park and not limits.admits(queue, task) then
      park(queue, task, partition)
      return update_eligibility(queue, partition)
    end
  end
  if partition.ordered and partition.live and queue.limited then
    local member, score = zfirst(partition.line)
    if has_limit(queue, spec_in(member)) and sorts_before(ready_score(queue, task), ready_member(task), score, member)
    then
      limits.revoke(queue, load_task(id_in(member))) -- the more urgent task displaces the head
    end
  end
  make_ready(queue, task, partition)
  update_eligibility(queue, partition)
end

-- Make a task ready after its delay. It declares only the settings that its customer lacks.
local function enter_late(queue, task, partition)
  local declares = task.state == 'D' and (task.numbers.weight or task.numbers.max_running or task.texts.partition_rate)
  local customer = declares and (task.texts.customer and get_partition(queue, task.texts.customer) or partition)
  enter(queue, task, customer and partition_settings.late_declaration(customer, task) or nil)
end

-- Remove a waiting task from whichever set holds it.
local function leave(queue, task, partition)
  if task.numbers.expires_at then zrem(queue_set(queue, 'expiring'), due_member(task)) end
  if task.state == 'W' then
    zrem(ready_list_of(queue, task, partition), ready_member(task))
    if task.texts.customer and partition.ordered then zrem(behind_set(queue, task), ready_member(task)) end
    if task.texts.limit then granted_tasks.remove(queue, partition, ready_member(task)) end
    out_of_place(queue, task)
  elseif task.state == 'P' then
    unpark(queue, task, partition)
    out_of_place(queue, task)
  elseif task.state == 'D' then
    zrem(queue_set(queue, 'delayed'), due_member(task))
    due_lines.change(queue, task, zrem)
  else
    zrem(queue_set(queue, 'retries'), due_member(task))
    count_aside(queue, partition, -1)
  end
end

-- Permanently remove a waiting task that is cancelled, expired or skipped.
local function drop(queue, task, partition)
  local state = task.state
  local removed = state == 'P' and limits.as_parked(queue, task)
  leave(queue, task, partition)
  if state == 'W' then limits.revoke(queue, task) end
  if state == 'W' or state == 'P' then
    limits.advance_lane(queue, task, time_share.weight_at_key(queue, partition, task.texts, task.priority), removed)
  end
  if task.numbers.lent then customers.end_loan(queue, task) end
  local is_its_block = partition.blocked_seq == task.seq or partition.blocked_seq == Clocks.IDLE_BLOCK
  if partition.ordered and state ~= 'D' and is_its_block then unblock(queue, partition) end
end

-- At the end of a call, give up the limit slots counted for the first ready tasks of the partitions that the call
-- stopped or filled, so that other tasks may use them.
local function release_missed_slots(queue)
  local list = queue.stopped
  if #list == 0 then return end
  queue.stopped = NONE
  if not queue.limited then return end
  for i = 1, #list do
    local partition = list[i]
    if not partition.live and partition.exists then
      local entries, ids =
        walk(partition.plain and sets_of_specs(queue, 'line') or {partition.line}, MAX_CHECKED, MAX_CHECKED), {}
      for _ = 1, MAX_CHECKED do
        local member = entries()
        if not member then break end
        if has_limit(queue, spec_in(member)) then ids[#ids + 1] = id_in(member) end
      end
      for _, member in ipairs(partition.granted or NONE) do ids[#ids + 1] = id_in(member) end
      if partition.granted and not partition.plain then touch(queue, partition) end
      partition.granted = nil
      load_tasks(ids)
      for index = 1, #ids do
        local task = load_task(ids[index])
        if task then limits.revoke(queue, task) end
      end
    end
  end
end

local effort -- this call's promotion cost so far: 1 for a task, or 2 if it has a partition or a limit
local turn_effort -- the same for promotions in turns, which have their own allowance
resets[#resets + 1] = function() effort, turn_effort = 0, 0 end

-- Return the next `page_size` due members, each with its set, and load their tasks and partitions. The second result is
-- true if the page was cut short because the records are large.
local function due_page(queue, entries, blocks, page_size)
  local page, ids = {}, {}
  while #page < page_size do
    local member, score, sorted_set = entries()
    if not member or score > now then break end
    page[#page + 1] = {member, sorted_set}
    if sorted_set ~= blocks then ids[#ids + 1] = id_in(member) end
  end
  local loaded, cut = load_batch(ids)
  for _ = #loaded + 1, #ids do
    while table.remove(page)[2] == blocks do end
  end
  load_with_partitions(queue, loaded)
  return page, cut
end

local function enter_due(queue, task, member, aside)
  local partition = get_partition(queue, partition_code(task))
  if task.numbers.expires_at then zrem(queue_set(queue, 'expiring'), member) end
  if aside then count_aside(queue, partition, -1) else due_lines.change(queue, task, zrem) end
  enter_late(queue, task, partition)
  effort = effort + ((not partition.plain or task.texts.limit) and 2 or 1)
end

local function free_due(queue, partition)
  partition.blocked_until, partition.blocked_seq = nil, nil
  touch(queue, partition)
  update_eligibility(queue, partition)
  effort = effort + 2
end

-- Make due tasks ready and unblock due partitions, ordered by due time and then seq. Returns the count, and whether
-- there may be more. `only` selects one of the three sets.
local function promote(queue, maximum, only)
  maximum = maximum or BATCH
  if not queue.due or queue.due > now then return 0, false end
  if effort >= BATCH then return 0, true end
  local delayed, retries, blocks = queue_set(queue, 'delayed'), queue_set(queue, 'retries'), queue_set(queue, 'blocks')
  local entries, done = walk(only and {queue_set(queue, only)} or {delayed, retries, blocks}, 1, HALF), 0
  while done < maximum and effort < BATCH do
    local page_size = min(HALF, maximum - done)
    local page, cut = due_page(queue, entries, blocks, page_size)
    for i = 1, #page do
      local member, sorted_set = page[i][1], page[i][2]
      local task = sorted_set ~= blocks and load_task(id_in(member))
      zrem(sorted_set, member)
      if sorted_set == blocks then
        free_due(queue, blocked_partition(queue, member))
      elseif task then
        enter_due(queue, task, member, sorted_set == retries)
      end
    end
    done = done + #page
    if cut then effort = BATCH elseif #page < page_size then return done, false end
  end
  return done, true
end

local function promote_task(queue, task)
  if task.state ~= 'D' then return end
  zrem(queue_set(queue, 'delayed'), due_member(task))
  enter_due(queue, task, due_member(task))
end

-- Give a turn to retries, blocks and the next lines, after the promotion by age has left a backlog.
local function promote_in_turns(queue)
  if turn_effort >= 2 * BATCH then return end
  local effort_by_age = effort
  effort = 2 -- for reading the index
  due_lines.take_turns(queue, promote_task)
  for _, kind in ipairs({'retries', 'blocks'}) do
    turn_effort, effort = turn_effort + effort, 0
    promote(queue, TURN, kind)
  end
  turn_effort, effort = turn_effort + effort, effort_by_age
end

-- Return whether only its limit keeps this parked task from starting.
local function could_start(queue, partition, task)
  if partition.plain then return true end
  local is_blocked = partition.blocked_until and partition.blocked_seq ~= Clocks.IDLE_BLOCK
  if is_blocked or partition.held_by or partition.paused or partition_room(partition) == 0 then return false end
  local has_no_token = partition.rate and limits.partition_rate.tokens(partition) == 0
  if has_no_token and not limits.partition_rate.find_deferred(partition, task.seq) then return false end
  if partition.budget and limits.partition_budget.opens_at(queue, partition) then return false end
  if not partition.ordered then return true end
  if partition.running > 0 or partition.parked ~= ready_member(task) then return false end
  local member, score = zfirst(partition.line)
  return not member or sorts_before(partition.parked_score, partition.parked, score, member)
end

-- Return the spec of a parallel partition's first ready task, if that task precedes this parked one.
local function spec_ahead(queue, partition, task)
  if partition.plain or partition.ordered then return nil end
  local member, score = zfirst(partition.line)
  return member and sorts_before(score, member, ready_score(queue, task), ready_member(task)) and spec_in(member) or nil
end

-- Delay a task that has left its parked list. This blocks its order, if it has one.
local function postpone(queue, task, partition, time)
  set(task, 'retry_at', time)
  if partition.ordered or task.numbers.lent then
    local order = get_partition(queue, task.texts.partition)
    make_ready(queue, task, partition)
    block(queue, order, time, task.seq)
    update_eligibility(queue, order)
  else
    count_aside(queue, partition, 1)
    wait_until(queue, task, 'A', time)
  end
end

-- Serve the due lists of a queue. Returns the number of moved tasks, or of lists whose time has come if that is larger,
-- and whether a further key may return a task.
local function return_parked(queue, claim_limit, maximum)
  if not has_limit_lists(queue) then return 0 end
  local function describe(task)
    local partition = get_partition(queue, partition_code(task))
    local weight = time_share.weight_at_key(queue, partition, task.texts, task.priority)
    local is_capped = (partition.max_running or partition.rate or partition.budget) ~= nil
    return weight, could_start(queue, partition, task), is_capped, spec_ahead(queue, partition, task)
  end
  local function move(task, postponed_until, is_granted)
    local partition = get_partition(queue, partition_code(task))
    leave(queue, task, partition)
    if postponed_until then
      postpone(queue, task, partition, postponed_until)
    else
      make_ready(queue, task, partition)
      if partition.rate then
        limits.partition_rate.count_return(partition)
        partition_settings.end_idle_block(queue, partition)
      end
    end
    if is_granted and not partition.ordered and Clocks.are_used(queue) then
      granted_tasks.add(queue, partition, ready_member(task))
    end
    update_eligibility(queue, partition)
  end
  local opened_count = limits.open(queue, maximum)
  local moved_count, has_more = limits.serve(queue, claim_limit, maximum, describe, move)
  return max(moved_count, opened_count), has_more
end
