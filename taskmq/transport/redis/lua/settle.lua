-- Settle deliveries in order.
--
-- ARGV   3 the number of queues, then their names
--        then, for each group of consecutive deliveries with the same outcome: "kind,queue index,epoch", one
--        argument with "id started_ago " for each delivery, and the kind's arguments (strings are JSON or ""):
--          A  ack without a result
--          a  ack              result
--          r  retry            "delay,whole", error, traceback     whole: block the whole partition
--          n  retry with a new body: the arguments of r, then the body and max_attempts
--          d  defer            "delay,whole"
--          s  suspend          the argument of d, then the keys that the task waits for (save.lua)
--          y  yield
--          l  leave            version, new body
--          x  dead             reason, error, traceback
--          w  wait for steps   workflow, new body
-- reply  a character for each delivery, "1" or "0" if the lease was lost, then "+" if steps remain to be opened
--        (open.lua)

local ARGUMENTS = {A = 0, a = 1, r = 3, n = 5, d = 1, s = 2, y = 0, x = 3, w = 2, l = 2}

-- Retry or defer a task. It blocks an ordered partition, or any partition if `whole` is set. Otherwise it waits outside
-- its ready list.
local function put_off(q, t, f, delay, whole)
  local due = now + delay
  set(t, 'retry_at', delay > 0 and due or nil)
  set(t, 'expires_at', t.numbers.deadline_at) -- it was started in time
  if not f.ordered then set(t, 'available_at', due) end
  if f.ordered or (whole and not f.plain) then
    make_ready(q, t, f)
    if delay > 0 then block(q, f, due, t.seq) end
  elseif delay > 0 then
    if not f.plain then f.aside = f.aside + 1 end
    wait_until(q, t, 'A', due)
  else
    enter(q, t)
  end
end

-- Hand back the tasks behind this one in its run.
local function hand_back_rest(q, t, f)
  local m, rest = ready_member(t), {}
  for i = #f.run, 1, -1 do
    if f.run[i][2] == m then break end
    rest[#rest + 1] = task(id_in(f.run[i][2]))
  end
  for i = 1, #rest do hand_back(q, rest[i], f) end
end

-- Move a task to another version of its handler.
local function relabel(q, t, version)
  count(q, 'h' .. t.spec, -1)
  set_text(t, 'version', version ~= '' and version or nil)
  t.spec = spec_of(q, t.texts)
  t.spec_letters = two(t.spec)
  count(q, 'h' .. t.spec, 1)
end

-- Record what a task waits for. Returns false if that includes a message that has already arrived.
local function suspend(t, awaited)
  local key = H .. 'values:' .. t.id
  local arrived = false
  for field in gmatch(awaited, '[^\n]+') do
    arrived = arrived or (match(field, pattern.MESSAGE) and redis.call('HGET', key, field))
  end
  write('HSET', key, 'suspended', I(t.epoch) .. ' ' .. awaited)
  return not arrived
end

-- Settle one delivery. The arguments of its kind begin at ARGV[at]. Port of policy/transitions.py.
local function settle(t, kind, ago, ARGV, at)
  local q = queue(t.texts.queue)
  local f = get_partition(q, code(t))
  local rerun = kind == 'n'
  if rerun then kind = 'r' end
  local awaited = kind == 's' and ARGV[at + 1]
  if awaited then kind = 'd' end
  local back = kind == 'y' or kind == 'l'
  if f.ordered and f.run[1][2] ~= ready_member(t) and not back then return '0' end -- a run is settled in order
  if ago ~= '' then t.started_at = now - ago end
  local acked = kind == 'A' or kind == 'a'
  if kind ~= 'd' and not back and kind ~= 'w' then t.attempts = t.attempts + 1 end
  local forced = not acked and forced_state(t)
  if kind == 'r' then
    local delay = tonumber(match(ARGV[at], '^%d+'))
    log_attempt(t, 'retry', ARGV[at + 1], ARGV[at + 2], delay > 0 and not forced and now + delay)
  end
  if kind == 'x' then log_attempt(t, 'dead', ARGV[at + 1], ARGV[at + 2]) end
  local held = kind == 'x' and f.ordered and q.hold and not forced
  if f.ordered and (held or kind == 'r' or kind == 'd' or back or kind == 'w') then hand_back_rest(q, t, f) end
  release(q, t, f)
  if acked then
    finish(q, t, 'S', kind == 'a' and '"result":' .. ARGV[at] or '')
  elseif forced then
    finish(q, t, forced)
  elseif kind == 'x' then
    if held then f.held_by = t.id end
    finish(q, t, 'F', '"reason":' .. ARGV[at] .. (ARGV[at + 1] ~= '' and ',"error":' .. ARGV[at + 1] or '')
      .. (ARGV[at + 2] ~= '' and ',"traceback":' .. ARGV[at + 2] or ''))
  elseif back then
    if kind == 'l' then
      relabel(q, t, ARGV[at])
      t.text, t.body = ARGV[at + 1], 1
    end
    make_ready(q, t, f)
  elseif kind == 'w' then
    t.text, t.body = ARGV[at + 1], 1
    put_off(q, t, f, steps.begin(ARGV[at], t) and steps.UNKNOWN - now or 0, false)
  else
    if rerun then
      t.text, t.body = ARGV[at + 3], 1
      set(t, 'max_attempts', tonumber(ARGV[at + 4]))
    end
    local delay, whole = match(ARGV[at], '^(%d+),(%d)$')
    if awaited and not suspend(t, awaited) then delay = 0 end
    put_off(q, t, f, tonumber(delay), whole == '1')
  end
  update_eligibility(q, f)
  return '1'
end

-- Read the partitions of these tasks together. Records without a partition need not be parsed for that.
local function load_partitions_of(ids)
  local codes = {}
  for i = 1, #ids do
    local t = match(raw[ids[i]] or '', pattern.MAYBE_PARTITIONED) and task(ids[i])
    if t and t.texts.partition then
      local name = t.texts.queue
      codes[name] = codes[name] or {}
      codes[name][#codes[name] + 1] = t.texts.partition
    end
  end
  for name, list in pairs(codes) do load_partitions(queue(name), list) end
end

-- @body

local at, names, ids, start_ages, ats, n = 4 + ARGV[3], {}, {}, {}, {}, 0
for i = 4, at - 1 do names[i - 3] = ARGV[i] end
load_queues(names)
while ARGV[at] do
  for id, ago in gmatch(ARGV[at + 1], pattern.ID_AND_AGO) do
    n = n + 1
    ids[n], start_ages[n], ats[n] = id, ago, at
  end
  at = at + 2 + ARGUMENTS[sub(ARGV[at], 1, 1)]
end
local flows = false
for i = 1, #names do
  local q = Q[names[i]]
  promote(q)
  flows = flows or q.flows > 0
end
load_tasks(ids)
if flows then load_partitions_of(ids) end

local out = {}
for i = 1, n do
  local id, ago, first = ids[i], start_ages[i], ats[i]
  local kind, _, epoch = match(ARGV[first], pattern.KIND_QUEUE_EPOCH)
  if (kind == 'A' or kind == 'a') and ack_as_text(id, epoch, ago, kind == 'a' and ARGV[first + 2] or nil) then
    out[i] = '1'
  else
    local t = task(id)
    local holds = t and t.state == 'R' and t.epoch == tonumber(epoch)
    out[i] = holds and settle(t, kind, ago, ARGV, first + 2) or '0'
  end
end
for i = 1, #QN do finish_operation(QN[i]) end
commit()
return concat(out) .. (steps.some_left() and '+' or '')
