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
--          x  its partition code, or ""
--          x  its idempotency key, or ""
--          x  "digests;the key's TTL, or nothing". The first digest is stored, and any counts as the same content.
--             A key that is held until its task starts adds ";", and a debounced message ";max_wait"
--          x  its limit key, or ""
-- reply  for each message, "" if it was stored or the existing task's id if it is a duplicate (the fast path
--        replies {} if all were stored); or the reason why nothing was stored:
--          {"!key", id, holder, id, holder …}          tasks with other content hold the keys of these messages
--          {"!full", queue, max_queued, queued, more}  the queue has no room for `more` tasks

local function moment(text)
  local kind, us = match(text, '^(.)(%d+)$')
  if not kind then return nil end
  return kind == 'r' and now + us or tonumber(us)
end

-- Return the set of those ids that are already stored.
local function stored(ids, n)
  local known = {}
  for from = 1, n, 4000 do
    local keys, upto = {}, min(from + 3999, n)
    for i = from, upto do keys[i - from + 1] = H .. 't:' .. ids[i] end
    if redis.call('EXISTS', unpack(keys)) > 0 then
      for i = from, upto do
        if redis.call('EXISTS', H .. 't:' .. ids[i]) == 1 then known[ids[i]] = true end
      end
    end
  end
  return known
end

-- Return the error reply if a queue has no room for `more` tasks.
local function queue_full_reply(q, more)
  local queued, counts = -running(q), redis.call('HGETALL', K('counts', q.name))
  for i = 1, #counts, 2 do
    if byte(counts[i]) == 104 then queued = queued + counts[i + 1] end -- h<spec>
  end
  if queued + more > q.max_queued then return {'!full', q.name, I(q.max_queued), I(queued), I(more)} end
end

-- Return the task with this id if it holds its key until it starts or finishes.
local function unfinished_holder(id)
  local t = id and task(id)
  return t and t.numbers.key_life == 1 and t or nil
end

-- Return the id of the task that holds this key, and whether its content differs. If the key is free, the message takes
-- it. in_batch has the keys of this call's messages by name, each with id and digests.
local function holder_of(key, q, id, digests_and_life, in_batch)
  local name = task_key.name(q.name, key)
  local digests = match(digests_and_life, '^[^;]*')
  local holder, others, until_us = task_key.holder(name)
  if holder and (until_us == task_key.UNTIL_STARTED or match(digests_and_life, ';.*;')) then
    local t = unfinished_holder(holder)
    if t and t.epoch > 0 then holder = nil end
  end
  if not holder and in_batch[name] then holder, others = in_batch[name][1], in_batch[name][2] end
  if holder then return holder, not task_key.alike(digests, others) end
  in_batch[name] = {id, digests}
end

-- Record that message i is the latest call for its debounce key. Port of Collapsed in transport/debouncing.py. Returns
-- the state of the key in this batch, which `calls` keeps by name:
--   id        the task that receives the arguments
--   holder    the task that holds the key, if any
--   replaces  whether these are the same
local function debounce_call(calls, q, key, id, i, max_wait)
  local name = task_key.name(q.name, key)
  local call = calls[name]
  if not call then
    local holder = unfinished_holder((task_key.holder(name)))
    local replaces = holder and holder.epoch == 0
    call = {id = replaces and holder.id or id, holder = holder, replaces = replaces}
    calls[name] = call
  end
  call.latest, call.max_wait = i, tonumber(max_wait)
  return call
end

-- Apply a debounced message to the unclaimed task of its key. Either replace only the body, or remove the task and set
-- `due` for its new version.
local function replace_holder(q, call, text, times)
  local t = call.holder
  local due = max(now, min(moment(match(times, '^[^;]*')) or now, t.numbers.created_at + call.max_wait))
  if due == now and available_at(t) <= now then
    t.text, t.body = text, match(text, pattern.BODY_OF_NEW)
    return change(t)
  end
  local f, in_partition = get_partition(q, code(t)), t.state ~= 'D'
  drop(q, t, f)
  count(q, 'h' .. t.spec, -1)
  if in_partition then update_eligibility(q, f) end
  call.due = due
end

-- Store a plain message directly in its ready list. If this call does not read the list again, the member goes straight
-- into the command, which saves a seventh of the Lua time.
local function store_plain(kind, id, text, as_new)
  local q, place = kind.q, kind.priority .. next_seq() .. kind.spec_letters
  local s = q.aging > 0 and now - kind.priority * q.aging or kind.base + seq
  local n = #sets
  sets[n + 1], sets[n + 2] = H .. 't:' .. id, 'W' .. place .. as_new .. text
  local command = kind.command
  if command then
    n = #command
    command[n + 1], command[n + 2] = I(s), place .. id
  else
    zadd(kind.line, place .. id, s)
  end
  kind.n = kind.n + 1
  if q.flows > 0 then
    mark_live(q)
    update_eligibility(q, q.plain)
  end
end

-- Store a message with a partition, key, limit, times or origin. ARGV[at] is its "run_after;expires;deadline".
-- `call` is set for a debounced message.
local function store_special(kind, id, text, as_new, ARGV, at, call)
  local q, holder = kind.q, call and call.holder
  local t = new_task(id, 'W' .. (holder and holder.priority or kind.priority) .. next_seq() .. kind.spec_letters .. as_new .. text)
  local run_after, expires, deadline, origin = match(ARGV[at], '^([^;]*);([^;]*);([^;]*);?(.*)$')
  run_after, expires, deadline = moment(run_after), moment(expires), moment(deadline)
  if origin ~= '' then
    local created_at, epoch, attempts = match(origin, '^(%d+),(%d+),(%d+)$')
    set(t, 'created_at', tonumber(created_at))
    set(t, 'available_at', run_after)
    t.epoch, t.attempts = tonumber(epoch), tonumber(attempts)
  elseif call and call.due then
    t.replaces = holder
    set(t, 'created_at', holder.numbers.created_at)
    set(t, 'available_at', call.due)
  elseif run_after and run_after > now then
    set(t, 'available_at', run_after)
  end
  if deadline then set(t, 'deadline_at', deadline) end
  if expires or deadline then set(t, 'expires_at', min(expires or deadline, deadline or expires)) end
  local key = ARGV[at + 2]
  if key ~= '' then
    local digest, life, started = match(ARGV[at + 3], '^(%x*)[^;]*;(%d*)(;?)')
    task_key.hold(q, key, id, digest, life ~= '' and now + life or started ~= '' and task_key.UNTIL_STARTED or nil)
  end
  count(q, 'h' .. kind.spec, 1)
  if available_at(t) > now then
    if not q.due or available_at(t) < q.due then wake(q.name, 1) end -- a waiting worker must learn the new due time
    wait_until(q, t, 'D', available_at(t))
  else
    enter(q, t)
  end
end

-- @body

local at, names, specs = 4 + ARGV[3], {}, {}
for i = 4, at - 1 do names[i - 3] = ARGV[i] end
load_queues(names, false, true)
for i = 1, ARGV[at] do specs[i] = {q = Q[names[tonumber(ARGV[at + 2 * i - 1])]], name = ARGV[at + 2 * i]} end
at = at + 1 + 2 * #specs

-- ── which messages are new ──

-- Message i has the kind kind_of[i], the id ids[i] and the record ARGV[ats[i]]. `kinds` is keyed by a message's first
-- argument, which has few distinct values, and holds its queue, spec, priority and whether it is special.
local kinds, kind_of, ids, ats, n, any_special = {}, {}, {}, {}, 0, false
while ARGV[at] do
  local first = ARGV[at]
  local kind = kinds[first]
  if not kind then
    local spec, priority, x = match(first, '^(%d+),(%d)(.*)$')
    spec = specs[tonumber(spec)]
    kind = {of = spec, q = spec.q, priority = priority, special = x ~= '', base = (9 - priority) * PB, n = 0}
    kinds[first], any_special = kind, any_special or kind.special
  end
  n = n + 1
  kind_of[n], ids[n], ats[n] = kind, ARGV[at + 1], at + 2
  at = at + (kind.special and 8 or 3)
end

-- `out` is the reply, `more` counts each queue's new tasks, and `order` lists the queues by their first new task.
-- `call_of` has the debounce_call of each debounced message.
local known, calls, call_of = stored(ids, n), {}, {}
local out, more, order, in_batch, conflicts = {}, {}, {}, {}, {'!key'}
for i = 1, n do
  local q, id = kind_of[i].q, ids[i]
  local holder = known[id] and id
  local key = not holder and kind_of[i].special and ARGV[ats[i] + 3]
  local max_wait = key and match(ARGV[ats[i] + 4], ';.*;(%d+)$')
  if max_wait then
    call_of[i] = debounce_call(calls, q, key, id, i, max_wait)
    holder = call_of[i].id ~= id and call_of[i].id
  elseif key and key ~= '' then
    local conflict
    holder, conflict = holder_of(key, q, id, ARGV[ats[i] + 4], in_batch)
    if conflict then
      conflicts[#conflicts + 1] = id
      conflicts[#conflicts + 1] = holder
    end
  end
  out[i] = holder or ''
  if not holder then
    known[id] = true
    if not more[q] then
      order[#order + 1], more[q] = q, 0
    end
    more[q] = more[q] + 1
  end
end
if conflicts[2] then return conflicts end
for i = 1, #order do
  local refusal = order[i].max_queued and queue_full_reply(order[i], more[order[i]])
  if refusal then return refusal end
end

-- ── store them ──

for i = 1, #names do promote(Q[names[i]]) end

for i = 1, next(calls) and n or 0 do
  local call = call_of[i]
  if call and call.replaces and call.latest == i then replace_holder(kind_of[i].q, call, ARGV[ats[i]], ARGV[ats[i] + 1]) end
end

if any_special then
  local codes = {}
  for i = 1, n do
    local partition = kind_of[i].special and ARGV[ats[i] + 2] or ''
    if out[i] == '' and partition ~= '' then
      local q = kind_of[i].q
      codes[q] = codes[q] or {}
      codes[q][#codes[q] + 1] = partition
    end
  end
  for q, list in pairs(codes) do load_partitions(q, list) end
end

local as_new, tags = as_text.new_task(), nil
for i = 1, n do
  local call, is_stored = call_of[i], out[i] == ''
  if call then is_stored = call.latest == i and (call.due or not call.replaces) end
  if is_stored then
    local kind = kind_of[i]
    if not kind.spec then
      local of, q = kind.of, kind.q
      of.number = of.number or spec_number(q, of.name)
      kind.spec, kind.spec_letters, kind.line = of.number, two(of.number), ready_list_of_spec(q, of.number)
      if not any_special and q.flows == 0 then kind.command = {'ZADD', kind.line.key} end
    end
    if kind.special then
      store_special(kind, call and call.id or ids[i], ARGV[ats[i]], as_new, ARGV, ats[i] + 1, call)
    else
      store_plain(kind, ids[i], ARGV[ats[i]], as_new)
      tags = as_text.with_tags(tags, ids[i], ARGV[ats[i]])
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

for i = 1, #names do finish_operation(Q[names[i]]) end
commit()
return out
