-- Store messages atomically and in order. All writes come at the end, so a rejected batch writes nothing.
--
-- ARGV   3 the number of queues, then their names
--        the number of specs, then for each the index of its queue and "handler\0version\0limited"
--        then for each message:
--          "spec,priority" (spec is an index), or "spec,priority,x" if the five x arguments follow
--          id
--          the producer's part of its record (format.lua): line 2 after created_at, and the rest
--          x  "run_after;expires;deadline", each empty, r and microseconds from now, or a and an absolute time;
--             a task moved from another store adds ";created_at,epoch,attempts"
--          x  its partition code, or "" if it has none or has a customer
--          x  its idempotency key, or ""
--          x  "digests;the key's TTL, or nothing". The first digest is stored, and any counts as the same content.
--             The digests end with "@" if they omit the customer, which is then compared with the holder's.
--             A key that is held until its task starts adds ";", and a debounced message ";max_wait".
--             A message that replaces a task adds "=" and the id of the only holder that it may replace, if any,
--             and "!" if that holder only loses its key
--          x  its limit key, or ""
-- reply  for each message, "" if it was stored or the existing task's id if it is a duplicate (the fast path
--        replies {} if all were stored); or the reason why nothing was stored:
--          {"!key", id, holder, id, holder …}          tasks with other content hold the keys of these messages
--          {"!full", queue, max_queued, queued, more}  the queue has no room for `more` tasks

-- The positions of a message's x arguments, relative to its record.
local TIMES, PARTITION, KEY, DIGESTS = 1, 2, 3, 4

local function parse_time(text)
  local kind, microseconds = match(text, '^(.)(%d+)$')
  if not kind then return nil end
  return kind == 'r' and now + microseconds or tonumber(microseconds)
end

-- Return the set of those ids that are already stored.
local function stored_ids(ids, n)
  local existing_ids = {}
  for from = 1, n, 4000 do
    local keys, last_index = {}, min(from + 3999, n)
    for i = from, last_index do keys[i - from + 1] = shared_prefix .. 't:' .. ids[i] end
    if redis.call('EXISTS', unpack(keys)) > 0 then
      for i = from, last_index do
        if redis.call('EXISTS', shared_prefix .. 't:' .. ids[i]) == 1 then existing_ids[ids[i]] = true end
      end
    end
  end
  return existing_ids
end

-- Return the error reply if a queue has no room for `new_count` tasks.
local function queue_full_reply(queue, new_count)
  local queued, counts = -running(queue), redis.call('HGETALL', queue_key('counts', queue.name))
  for i = 1, #counts, 2 do
    if byte(counts[i]) == 104 then queued = queued + counts[i + 1] end -- h<spec>
  end
  if queued + new_count > queue.max_queued then
    return {'!full', queue.name, int_text(queue.max_queued), int_text(queued), int_text(new_count)}
  end
end

-- Return the task with this id if it holds its key until it starts or finishes.
local function unfinished_holder(id)
  local task = id and load_task(id)
  return task and task.numbers.key_life == 1 and not match(task.state, '[SFCE]') and task or nil
end

-- Return the id of the task that holds this key, and whether its content or customer differs. If the key is free, the
-- message takes it. in_batch has the keys of this call's messages by name, each with id, digests and record.
local function holder_of(key, queue, id, digests_and_life, in_batch, text)
  local name = task_key.name(queue.name, key)
  local digests = match(digests_and_life, '^[^;]*')
  local holder, holder_digests, until_us = task_key.holder(name)
  if holder and (until_us == task_key.UNTIL_STARTED or match(digests_and_life, ';.*;')) then
    local task = unfinished_holder(holder)
    if task and task.epoch > 0 then holder = nil end
  end
  local holder_text
  if not holder and in_batch[name] then holder, holder_digests, holder_text = unpack(in_batch[name]) end
  if holder then
    if not task_key.alike(digests, holder_digests) then return holder, true end
    return holder, byte(digests, -1) == 64 -- "@"
      and task_key.has_other_customer(holder, task_key.customer_in(text), holder_text)
  end
  in_batch[name] = {id, digests, text}
end

-- Return the id of the key's holder, unless it is the expected one. That task is added to `replaced_tasks`.
local function unexpected_holder(key, queue, id, expected_id, in_batch, replaced_tasks)
  local name = task_key.name(queue.name, key)
  local holder = in_batch[name] and in_batch[name][1] or task_key.holder(name)
  if holder and holder ~= expected_id then return holder end
  in_batch[name], replaced_tasks[#replaced_tasks + 1] = {id, ''}, holder and load_task(holder) or nil
end

-- Record that message i is the latest call for its debounce key. Port of Collapsed in common/debouncing.py.
-- Returns the state of the key in this batch, which `calls` keeps by name:
--   id        the task that receives the arguments
--   holder    the task that holds the key, if any
--   replaces  whether these are the same
local function debounce_call(calls, queue, key, id, i, max_wait)
  local name = task_key.name(queue.name, key)
  local call = calls[name]
  if not call then
    local holder_id = task_key.holder(name)
    local holder = unfinished_holder(holder_id)
    if holder_id and not holder then task_key.supersede(holder_id, id) end -- only a failed task keeps the key
    local replaces = holder and holder.epoch == 0
    call = {id = replaces and holder.id or id, holder = holder, replaces = replaces}
    calls[name] = call
  end
  call.latest, call.max_wait = i, tonumber(max_wait)
  return call
end

-- Apply a debounced message to the unclaimed task of its key. Either replace only the body, or remove the task and set
-- `due` for its new version.
local function replace_holder(queue, call, text, times)
  local task = call.holder
  local due = max(now, min(parse_time(match(times, '^[^;]*')) or now, task.numbers.created_at + call.max_wait))
  if due == now and available_at(task) <= now then
    task.text, task.body = text, match(text, pattern.BODY_OF_NEW)
    return change(task)
  end
  local partition, in_partition = get_partition(queue, partition_code(task)), task.state ~= 'D'
  drop(queue, task, partition)
  count(queue, 'h' .. task.spec, -1)
  if in_partition then update_eligibility(queue, partition) end
  call.due = due
end

-- Store a plain message directly in its ready list. If this call does not read the list again, the member goes straight
-- into the command, which saves a seventh of the Lua time.
local function store_plain(kind, id, text, as_new)
  local queue, member_prefix = kind.q, kind.priority .. next_seq() .. kind.spec_letters
  local score = queue.aging > 0 and now - kind.priority * queue.aging or kind.base + seq
  local n = #sets
  sets[n + 1], sets[n + 2] = shared_prefix .. 't:' .. id, 'W' .. member_prefix .. as_new .. text
  local command = kind.command
  if command then
    n = #command
    command[n + 1], command[n + 2] = int_text(score), member_prefix .. id
  else
    zadd(kind.line, member_prefix .. id, score)
  end
  kind.n = kind.n + 1
  if queue.flows > 0 then
    mark_live(queue)
    update_eligibility(queue, queue.plain)
  end
end

-- Store a message with a partition, key, limit, times or origin. ARGV[position] is its record.
-- `call` is set for a debounced message.
local function store_special(kind, id, as_new, ARGV, position, call)
  local queue, text, holder = kind.q, ARGV[position], call and call.holder
  local task = new_task(id,
    'W' .. (holder and holder.priority or kind.priority) .. next_seq() .. kind.spec_letters .. as_new .. text)
  local run_after, expires, deadline, origin = match(ARGV[position + TIMES], '^([^;]*);([^;]*);([^;]*);?(.*)$')
  run_after, expires, deadline = parse_time(run_after), parse_time(expires), parse_time(deadline)
  if origin ~= '' then
    local created_at, epoch, attempts = match(origin, '^(%d+),(%d+),(%d+)$')
    set(task, 'created_at', tonumber(created_at))
    set(task, 'available_at', run_after)
    task.epoch, task.attempts = tonumber(epoch), tonumber(attempts)
  elseif call and call.due then
    task.replaces = holder
    set(task, 'created_at', holder.numbers.created_at)
    set(task, 'available_at', call.due)
  elseif run_after and run_after > now then
    set(task, 'available_at', run_after)
  end
  if deadline then set(task, 'deadline_at', deadline) end
  if expires or deadline then set(task, 'expires_at', min(expires or deadline, deadline or expires)) end
  local key = ARGV[position + KEY]
  if key ~= '' then
    local digest, life, started = match(ARGV[position + DIGESTS], '^(%x*)[^;]*;(%d*)(;?)')
    task_key.hold(queue, key, id, digest, life ~= '' and now + life or started ~= '' and task_key.UNTIL_STARTED or nil)
  end
  count(queue, 'h' .. int_text(kind.spec), 1)
  if available_at(task) > now then
    -- a waiting worker must learn the new due time
    if not queue.due or available_at(task) < queue.due then wake(queue.name, 1) end
    wait_until(queue, task, 'D', available_at(task))
  else
    enter(queue, task)
  end
end

-- @body

local queue_count, names, specs = ARGV[3], {}, {}
for i = 1, queue_count do names[i] = ARGV[3 + i] end
local spec_count, position = ARGV[4 + queue_count], 5 + queue_count

load_queues(names, false, true)
for i = 1, spec_count do
  local queue_index, spec_name = tonumber(ARGV[position]), ARGV[position + 1]
  specs[i], position = {q = queues[names[queue_index]], name = spec_name}, position + 2
end

-- ── which messages are new ──

-- Message i has the kind kind_of[i], the id ids[i] and the record ARGV[positions[i]]. `kinds` is keyed by a message's
-- first argument, which has few distinct values, and holds its queue, spec, priority and whether it is special.
local kinds, kind_of, ids, positions, n, any_special = {}, {}, {}, {}, 0, false
while ARGV[position] do
  local first = ARGV[position]
  local kind = kinds[first]
  if not kind then
    local spec, priority, special_flag = match(first, '^(%d+),(%d)(.*)$')
    spec = specs[tonumber(spec)]
    kind = {
      of = spec, q = spec.q, priority = priority, special = special_flag ~= '', base = (9 - priority) * PRIORITY_STEP,
      n = 0
    }
    kinds[first], any_special = kind, any_special or kind.special
  end
  n = n + 1
  kind_of[n], ids[n], positions[n] = kind, ARGV[position + 1], position + 2
  position = position + (kind.special and 8 or 3)
end

-- `new_count` counts each queue's new tasks, and `order` lists the queues by their first new task.
-- `call_of` has the debounce_call of each debounced message.
local existing_ids, calls, call_of, replaced_tasks = stored_ids(ids, n), {}, {}, {}
local reply, new_count, order, in_batch, conflicts = {}, {}, {}, {}, {'!key'}
for i = 1, n do
  local queue, id = kind_of[i].q, ids[i]
  local holder = existing_ids[id] and id
  local key = not holder and kind_of[i].special and ARGV[positions[i] + KEY]
  local max_wait = key and match(ARGV[positions[i] + DIGESTS], ';.*;(%d+)$')
  if max_wait then
    call_of[i] = debounce_call(calls, queue, key, id, i, max_wait)
    holder = call_of[i].id ~= id and call_of[i].id
  elseif key and key ~= '' then
    local conflict
    local expected_id, spares = match(ARGV[positions[i] + DIGESTS], '=([^!]*)(!?)$')
    if expected_id then
      replaced_tasks[expected_id] = spares == '' -- whether to cancel it
      holder = unexpected_holder(key, queue, id, expected_id, in_batch, replaced_tasks)
      conflict = holder
    else
      holder, conflict = holder_of(key, queue, id, ARGV[positions[i] + DIGESTS], in_batch, ARGV[positions[i]])
    end
    if conflict then
      conflicts[#conflicts + 1] = id
      conflicts[#conflicts + 1] = holder
    end
  end
  reply[i] = holder or ''
  if not holder then
    existing_ids[id] = true
    if not new_count[queue] then
      order[#order + 1], new_count[queue] = queue, 0
    end
    new_count[queue] = new_count[queue] + 1
  end
end
if conflicts[2] then return conflicts end
for i = 1, #order do
  local refusal = order[i].max_queued and queue_full_reply(order[i], new_count[order[i]])
  if refusal then return refusal end
end

-- ── store them ──

for i = 1, #names do promote(queues[names[i]]) end

for _, task in ipairs(replaced_tasks) do
  task_key.free(task)
  change(task)
end

for i = 1, next(calls) and n or 0 do
  local call = call_of[i]
  if call and call.replaces and call.latest == i then
    replace_holder(kind_of[i].q, call, ARGV[positions[i]], ARGV[positions[i] + TIMES])
  end
end

if any_special then
  local codes = {}
  for i = 1, n do
    local partition = kind_of[i].special and ARGV[positions[i] + PARTITION] or ''
    if reply[i] == '' and partition ~= '' then
      local queue = kind_of[i].q
      codes[queue] = codes[queue] or {}
      codes[queue][#codes[queue] + 1] = partition
    end
  end
  for queue, list in pairs(codes) do load_partitions(queue, list) end
end

local as_new, tags = as_text.new_task(), nil
for i = 1, n do
  local call, is_stored = call_of[i], reply[i] == ''
  if call then is_stored = call.latest == i and (call.due or not call.replaces) end
  if is_stored then
    local kind = kind_of[i]
    if not kind.spec then
      local spec, queue = kind.of, kind.q
      spec.number = spec.number or spec_number(queue, spec.name)
      kind.spec, kind.spec_letters, kind.line =
        spec.number, encode_two(spec.number), ready_list_of_spec(queue, spec.number)
      if not any_special and queue.flows == 0 then kind.command = {'ZADD', kind.line.key} end
    end
    if kind.special then
      store_special(kind, call and call.id or ids[i], as_new, ARGV, positions[i], call)
    else
      store_plain(kind, ids[i], ARGV[positions[i]], as_new)
      tags = as_text.with_tags(tags, ids[i], ARGV[positions[i]])
    end
  end
end
if tags then in_pieces(tags, 2) end
for _, kind in pairs(kinds) do
  if kind.n > 0 then
    count(kind.q, 'r' .. kind.priority, kind.n)
    count(kind.q, 'h' .. kind.spec, kind.n)
    mark_live(kind.q)
    wake(kind.q.name, kind.n)
    if kind.command then in_pieces(kind.command, 2) end
  end
end

for i = 1, #names do finish_operation(queues[names[i]]) end
if replaced_tasks[1] then
  for _, task in ipairs(replaced_tasks) do
    if replaced_tasks[task.id] then cancel_replaced(queues[task.texts.queue], task) end
  end
  for i = 1, #queue_list do finish_operation(queue_list[i]) end
end
commit()
return reply
