-- The fast path, for plain tasks in idle queues, which covers nearly every call. It goes straight from its reads to
-- its writes, and derives each new record from the old one by string operations. The general path builds tables for
-- everything that it reads and changes, which for a single task costs more than the work itself.
--
-- A call that finds anything else returns nil before its first write and takes the general path (publish.lua,
-- reserve.lua, settle.lua). tests/transport/redis/test_fast_path.py checks that both paths write the same data.
-- These are the reasons to fall back, each with a case in tests/transport/redis/test_fast_path_fallback.py:
--
--   any call
--     something_due           something in the queue is due
--     limit_seen              the queue has ever had a task with a limit
--     aging_with_partitions   partitions in an aging queue
--     special_partition       a partition is stopped, or has delayed retries, parked tasks or a max_running
--     changed_by_hand         a partition is in a state that no script produces
--   publish
--     more_than_1000_messages
--     more_than_2000_tags
--     several_queues          messages for more than one queue
--     several_handlers        messages for more than one handler, or with more than one version
--     new_queue               the queue was never used
--     new_handler             the queue has had no task of this handler
--     empty_queue             a claim from many queues found the queue empty and removed it from `live`
--     max_queued              the queue has max_queued
--     same_id                 two messages have the same id
--     known_id                the message was stored before
--     times                   a message has run_after, expires or a deadline
--     key                     a message has an idempotency key
--     limit                   a message has a limit
--     some_in_partitions      some messages have a partition and others none
--     first_partition         the queue has no partition yet
--     partition_settings      a message sets its partition's weight or max_running
--     new_head                a message is more urgent than the first task of its partition
--   reserve
--     more_than_1000_tasks
--     more_than_1000_queues
--     no_task                 a claim of 0 tasks
--     named_handlers          the worker runs only some handlers
--     without_limits          the worker takes no tasks with a limit
--     digest_of_queues        a digest replaces the names of many queues; reserve.lua calls again with a few
--     same_queue              a queue is named twice
--     unknown_queue           one of the queues was never used
--     rate                    one of the queues has a rate
--     nothing_found           there is no task to claim, so the caller must know when the next one is due
--     second_turn             a parallel partition might have a second turn in this claim
--     expiry                  a task can expire
--     retried                 a task waited for a retry
--     progress                a task has reported progress in an earlier attempt
--     deleted_record          the record of a task is gone
--   settle
--     more_than_1000_results
--     no_success              an outcome is not a success
--     damaged_record          the record of a task is corrupt
--     same_task               a task is named twice
--     lost_lease              the delivery has ended before
--     no_retention            the task is deleted immediately
--     key_ends                the task's idempotency key is released when it finishes, or has a TTL
--     out_of_order            the task is not the first of its partition's run
--     opens_steps             the task is a step of a workflow, and another step may run after it; or any step in a
--                             cluster
--     deleted_record          the record of a task is gone
--
-- A peek at a queue of a cluster has no fast path.
--
-- The nils in table constructors preallocate the size needed for one task, because growing a table costs more than
-- everything else done with it. Lists grow by one item per statement, because `t[n], t[n + 1] = a, b` assigns the
-- second item first, which lands in the table's hash part and doubles the number of rehashes.
--
-- A call for one task runs some Lua and seven to ten commands, each costing the server about 5,000 instructions.
-- Fewer commands would need a different key layout, which workers of other versions share. A task in a partition
-- costs two more commands in each call, to read and change the partition's ready list.

local ack_as_text
do

local MAX_TASKS = 1000 -- tasks
local keys_of, key_of_spec, is_idle, read_entries = idle.keys_of, idle.key_of_spec, idle.is_idle, idle.read_entries
local next_ready, wake_up, add_to_counts = idle.next_ready, idle.wake_up, idle.add_to_counts
local digits, value_of = idle.digits, idle.value_of

-- Return the state string of an idle queue after a change.
local function state_after(s, v, j, tag, plain_live, flows, due)
  return as_text.state(v, j, tag, plain_live, flows, false, true, due, s.specs)
end

do -- publish

-- Store a single task, as `enqueue()` sends it, without tables and with one read less. Returns whether it was stored.
-- If not, the caller treats it as a batch of one.
local function stored_alone(name, handler, priority, id, text)
  local keys, call = keys_of(name), redis.call
  local key = keys.task .. id
  local got = call('MGET', keys.conf, keys.state, keys.seq, key)
  local settings, s = is_idle(got[1], got[2])
  if not s or got[4] or settings.max_queued or (s.flows > 0 and not s.plain_live) then return false end
  local spec = call('HGET', keys.specs, handler)
  if not spec then return false end
  local seq, aging, band, waiters = (got[3] or 0) + 1, settings.aging, value_of(priority), to_wake(name, 1)
  local place = priority .. eight(seq) .. two(value_of(spec))
  local score = aging > 0 and now - band * aging or (9 - band) * PB + seq
  local tags = as_text.with_tags(nil, id, text)

  if s.ranked then changes.record_change(name, call) end
  call('MSET', keys.seq, as_text.seq(got[3], seq), key, 'W' .. place .. as_text.new_task() .. text)
  if tags then call(unpack(tags)) end
  call('ZADD', key_of_spec(keys, name, 'line', value_of(spec)), I(score), place .. id)
  call('HINCRBY', keys.counts, 'h' .. spec, '1')
  call('HINCRBY', keys.counts, 'r' .. priority, '1')
  wake_up(keys, waiters)
  return true
end

-- Store new tasks of one spec, either all unpartitioned or all in partitions. ARGV is as in publish.lua.
function fast_path.publish(ARGV)
  local words, step = #ARGV, #(ARGV[8] or '') == 3 and 3 or 8 -- arguments of each message
  if ARGV[3] ~= '1' or ARGV[5] ~= '1' or words > 7 + step * MAX_TASKS then return nil end
  local name = ARGV[4]
  if words == 10 and stored_alone(name, ARGV[7], sub(ARGV[8], 3), ARGV[9], ARGV[10]) then return NONE end
  local keys = keys_of(name)
  local got = redis.call('MGET', keys.conf, keys.state, keys.seq)
  local settings, state = is_idle(got[1], got[2])
  if not state or settings.max_queued or (step == 8 and (state.flows == 0 or settings.aging > 0)) then return nil end
  local spec = redis.call('HGET', keys.specs, ARGV[7])
  if not spec then return nil end

  local seq, aging, n = tonumber(got[3] or '0'), settings.aging, (words - 7) / step
  local spec_letters, as_new, counts, seen = two(value_of(spec)), as_text.new_task(), {}, n > 1 and {}
  local ids, sets = {nil}, {'MSET', keys.seq, as_text.seq(got[3], seq + n), nil, nil}
  local line = {'ZADD', key_of_spec(keys, name, 'line', value_of(spec)), nil, nil}
  local lines = step == 8 and fast_partitions.new_lines(name)
  local with_tags, tags, last, priority, base = as_text.with_tags, nil, nil, nil, nil
  for at = 8, words, step do
    local first, id = ARGV[at], ARGV[at + 1]
    if first ~= last then
      if #first ~= (lines and 5 or 3) then return nil end -- "1,5" or "1,5,x"
      last, priority = first, sub(first, 3, 3)
      counts[priority] = counts[priority] or 0
      base = aging > 0 and now - priority * aging or (9 - priority) * PB
    end
    if seen then
      if seen[id] then return nil end
      seen[id] = true
    end
    seq = seq + 1
    local key, place, i = keys.task .. id, priority .. eight(seq) .. spec_letters, #ids + 1
    local command = line
    if lines then
      command = fast_partitions.command_for(lines, ARGV, at)
      if not command then return nil end
    end
    local length = #command
    ids[i] = key
    sets[2 * i + 2] = key
    sets[2 * i + 3] = 'W' .. place .. as_new .. ARGV[at + 2]
    command[length + 1] = I(aging > 0 and base or base + seq)
    command[length + 2] = place .. id
    counts[priority] = counts[priority] + 1
    tags = with_tags(tags, id, ARGV[at + 2])
  end
  if tags and #tags > 2 + 4 * MAX_TASKS then return nil end
  if redis.call('EXISTS', unpack(ids)) > 0 then return nil end
  local waiters, s, text = n, state, nil
  if lines then
    if not fast_partitions.plan_publish(keys, s, lines) then return nil end
    waiters = lines.wakes
    if lines.j ~= s.j or lines.flows ~= s.flows then
      text = state_after(s, s.v, lines.j, s.tag, s.plain_live, lines.flows, s.due)
    end
  elseif s.flows > 0 and not s.plain_live then -- the unpartitioned tasks join the serving order
    local j, tag = s.j, s.tag
    if aging == 0 then j, tag = join(j, s.v, tag) end
    waiters, text = n + 1, state_after(s, s.v, j, tag, true, s.flows, s.due)
  end
  if text then sets[2 * n + 4], sets[2 * n + 5] = keys.state, text end
  waiters = to_wake(name, waiters)

  if s.ranked then changes.record_change(name, redis.call) end
  redis.call(unpack(sets))
  if tags then redis.call(unpack(tags)) end
  if lines then fast_partitions.write_publish(lines) else redis.call(unpack(line)) end
  redis.call('HINCRBY', keys.counts, 'h' .. spec, digits(n))
  add_to_counts(keys, counts)
  wake_up(keys, waiters)
  return {}
end

end

do -- reserve

-- A queue without partitions as a candidate for `choose`. The candidate also serves as the view of its tasks.
local Candidate = {is_line = true, ordered = false}
Candidate.__index = Candidate

function Candidate.best(c)
  c.head = next_ready(c, c.page)
  if not c.head then return false end
  c.band = c.settings.aging > 0 and 0 or byte(c.head) - 48
  return true
end

function Candidate.take(c) return c.head, c end

function Candidate.take_line(c, n)
  local picks, members = {nil, nil}, n > 0 and read_entries(c.keys, c.name, 'line', #c.state.specs, 0, n) or NONE
  for i = 1, #members do
    picks[2 * i - 1] = members[i]
    picks[2 * i] = c
  end
  return picks
end

-- Read the settings, state and service count of each of these queues.
local function read_queues(names)
  local keys = keys_of(names[1])
  local wanted = {'MGET', keys.conf, keys.state, keys.served}
  for i = 2, #names do
    keys = keys_of(names[i])
    wanted[3 * i - 1], wanted[3 * i], wanted[3 * i + 1] = keys.conf, keys.state, keys.served
  end
  return redis.call(unpack(wanted))
end

-- Return these queues as candidates, or nil if one of them needs the general path.
local function candidates_of(names, got, page)
  local candidates = {nil}
  for i = 1, #names do
    local settings, state = is_idle(got[3 * i - 2], got[3 * i - 1], true)
    if not state or settings.rate or (state.flows > 0 and settings.aging > 0) then return nil end
    if state.live and not settings.paused then
      local served, bucket = 0, ',,'
      if got[3 * i] then
        served, bucket = match(got[3 * i], pattern.SERVED_AND_REST)
        served = tonumber(served)
      end
      local keys = keys_of(names[i])
      local c = {
        name = names[i], keys = keys, settings = settings, state = state, page = page,
        weight = settings.weight, served = served, served_before = served, bucket = bucket, taken = 0, band = 0,
        head = false,
        room = settings.max_running and max(0, settings.max_running - redis.call('ZCARD', keys.leases)) or false,
        members = NONE, at = 0, read = 0, read_all = false, -- the state of its ready list
        v = state.v, tag = state.tag, plain_live = state.plain_live, views = false, changes = false
      }
      candidates[#candidates + 1] = state.flows > 0 and fast_partitions.begin(c) or setmetatable(c, Candidate)
    end
  end
  return candidates
end

local function distinct(ARGV, from)
  if not ARGV[from + 1] then return {ARGV[from]} end
  local names, seen = {}, {}
  for i = from, #ARGV do
    local name = ARGV[i]
    if seen[name] then return nil end
    names[i - from + 1], seen[name] = name, true
  end
  return names
end

-- Return the candidates that supplied these tasks, each with its `changes`, and their part of the reply.
local function givers_of(picks, default_lease)
  local givers, out, at = {nil}, {'0', '', nil, nil, nil, nil, nil, nil}, 3
  for i = 2, #picks, 2 do
    local c = picks[i].c or picks[i]
    if not c.changes then
      if c.views then fast_partitions.read_unpartitioned(c) end
      local lease = c.settings.lease or value_of(default_lease)
      c.changes = {
        due = now + lease, lease_until = I(now + lease), leases = {'ZADD', c.keys.leases, nil, nil}, lines = {},
        counts = {}
      }
      givers[#givers + 1] = c
      out[at], out[at + 1], out[at + 2] = c.name, digits(lease), c.settings.aging > 0 and '1' or '0'
      at = at + 3
    end
  end
  out[at] = ''
  return givers, out
end

-- Start the tasks. Add their records to the reply and to the returned MSET, and add their leases and ready-list
-- removals to their queues' changes. Returns nil if a task is not plain.
local function start_tasks(picks, out, worker, batch)
  local n, wanted, sets = #picks / 2, {'MGET', nil}, {'MSET', nil, nil, nil, nil, nil, nil}
  local at, of_task, five_digits = #out, H .. 't:', idle.five_digits
  for i = 1, n do
    local id = id_in(picks[2 * i - 1])
    out[at + 2 * i - 1] = '' -- its record, set below
    out[at + 2 * i], wanted[i + 1] = id, of_task .. id
  end
  local records, groups = redis.call(unpack(wanted)), 0
  worker = ',0,,' .. worker
  for i = 1, n do
    local v, group = picks[2 * i], '00000'
    local c = v.c or v
    if v ~= c and v.taken > 1 then -- a run
      if not v.group then
        groups = groups + 1
        v.group = five_digits(v.together and lease_member.TOGETHER + groups or groups)
      end
      group = v.group
    end
    local changes = c.changes
    local lease_until, leases, counts = changes.lease_until, changes.leases, changes.counts
    local claim = batch .. group .. five_digits(i)
    local record, lease, priority, spec = as_text.started(out[at + 2], records[i], lease_until, claim, worker)
    if not record then return nil end
    out[at + 1], at = record, at + 2
    sets[2 * i] = wanted[i + 1]
    sets[2 * i + 1] = record
    local length = #leases
    leases[length + 1] = lease_until
    leases[length + 2] = lease
    counts[priority] = (counts[priority] or 0) - 1
    if v == c then
      local line = changes.lines[spec]
      if line then
        line[#line + 1] = picks[2 * i - 1]
      else
        changes.lines[spec] = {'ZREM', key_of_spec(c.keys, c.name, 'line', number(spec)), picks[2 * i - 1]}
      end
    end
  end
  return sets
end

-- Add the queue's new service count and state to the same MSET.
local function set_queue(sets, c, plan)
  local at, s = #sets, c.state
  local served = plan and plans.served(plan, c.served_before, c.taken) or c.served
  sets[at + 1], sets[at + 2] = c.keys.served, real(served) .. c.bucket
  local sooner = not s.due or c.changes.due < s.due
  if sooner or c.v ~= s.v or c.tag ~= s.tag or c.plain_live ~= s.plain_live then
    sets[at + 3] = c.keys.state
    sets[at + 4] = state_after(s, c.v, s.j, c.tag, c.plain_live, s.flows, sooner and c.changes.due or s.due)
  end
end

local function write_changes(c)
  if c.state.ranked and not changes.tick then changes.record_change(c.name, redis.call) end
  for _, line in pairs(c.changes.lines) do redis.call(unpack(line)) end
  if c.views and c.views[1] then fast_partitions.write_claim(c) end
  redis.call(unpack(c.changes.leases))
  add_to_counts(c.keys, c.changes.counts)
end

-- Claim the first n tasks of a single ready list. There is nothing to choose, and skipping the candidate makes a single
-- task a fifth cheaper.
local function claim_line(name, settings, s, service, n, ARGV)
  local keys = keys_of(name)
  local members = read_entries(keys, name, 'line', #s.specs, 0, n)
  n = #members
  if n == 0 then return nil end
  local lease, wanted = settings.lease or value_of(ARGV[4]), {nil}
  local out = {'0', '', name, digits(lease), settings.aging > 0 and '1' or '0', '', nil, nil}
  for i = 1, n do
    local id = id_in(members[i])
    out[5 + 2 * i] = '' -- its record, set below
    out[6 + 2 * i], wanted[i] = id, keys.task .. id
  end
  local records, sets, leases, counts = redis.call('MGET', unpack(wanted)), {nil, nil}, {nil, nil}, {}
  local lease_until, group, worker = I(now + lease), ARGV[6] .. '00000', ',0,,' .. ARGV[5]
  local started, five_digits = as_text.started, idle.five_digits
  for i = 1, n do
    local at = 2 * i
    local record, member, priority = started(out[6 + at], records[i], lease_until, group .. five_digits(i), worker)
    if not record then return nil end
    sets[at - 1], leases[at - 1] = wanted[i], lease_until
    sets[at], leases[at], out[5 + at] = record, member, record
    counts[priority] = (counts[priority] or 0) - 1
  end
  if not s.due or now + lease < s.due then
    sets[2 * n + 1], sets[2 * n + 2] = keys.state, state_after(s, s.v, s.j, s.tag, s.plain_live, 0, now + lease)
  end
  local served, bucket = match(service or '0,,', pattern.SERVED_AND_REST)

  if s.ranked then changes.record_change(name, redis.call) end
  redis.call('MSET', keys.served, real(served + n) .. bucket, unpack(sets))
  redis.call('ZREM', key_of_spec(keys, name, 'line', spec_in(members[1])), unpack(members))
  redis.call('ZADD', keys.leases, unpack(leases))
  add_to_counts(keys, counts)
  return out
end

-- Claim the next tasks of these queues or, in a cluster, as many as the plan says. ARGV is as in reserve.lua. `opened`
-- and `unopened` are set for a claim from many queues (many_queues.lua).
function fast_path.reserve(ARGV, opened, unopened)
  if ARGV[7] ~= '1' or ARGV[8] ~= '-1' or (ARGV[9] ~= '0' and not opened) or ARGV[10] == 'peek' then return nil end
  if #ARGV > 11 + MAX_TASKS then return nil end
  local plan, names = home and plans.of(ARGV[10]), opened or distinct(ARGV, 12)
  local n = plan and plan.heads or value_of(ARGV[3])
  if n < 1 or n + (plan and plan.followers or 0) > MAX_TASKS or not names or not names[1] then return nil end
  local got = read_queues(names)
  if not names[2] and not plan and not opened then
    local settings, s = is_idle(got[1], got[2])
    local is_line = s and s.flows == 0 and (n == 1 or #s.specs == 1)
    if is_line and not (settings.paused or settings.rate or settings.max_running) then
      return claim_line(names[1], settings, s, got[3], n, ARGV)
    end
  end
  local candidates = candidates_of(names, got, names[2] and min(n, floor(n / #names) + 2) or n)
  if not candidates then return nil end
  if unopened then candidates.unopened = unopened end
  local picks = choose(candidates, n, ARGV[10], plan)
  if halted or not picks[1] then
    halted = false
    return nil
  end
  local givers, out = givers_of(picks, ARGV[4])
  local sets = start_tasks(picks, out, ARGV[5], ARGV[6])
  if not sets then return nil end
  for i = 1, #givers do set_queue(sets, givers[i], plan) end

  redis.call(unpack(sets))
  for i = 1, #givers do write_changes(givers[i]) end
  return out
end

end

do -- settle

-- The finished tasks of each queue in a call. `partitions` and `members` have the code and ready member of each
-- partitioned task. The tables are reused across calls, because creating one costs as much as settling a task.
local ends = {}
local function begin_ends(i, name)
  local e = ends[i]
  if not e then
    e = {
      name = '', keys = false, settings = false, state = false, n = 0, leases = NONE, done = NONE, counts = NONE,
      partitions = NONE, members = NONE, left = false, waiters = 0
    }
    ends[i] = e
  end
  local keys = keys_of(name)
  e.name, e.keys, e.n, e.partitions, e.left, e.waiters = name, keys, 0, NONE, false, 0
  e.leases, e.done, e.counts = {'ZREM', keys.leases, nil}, {'ZADD', keys.done, nil, nil}, {}
  return keys
end

-- Store a single success without tables. Returns whether it was stored and, if not, what was read, so that the caller
-- can treat it as a batch of one.
local function acked_alone(name, first, task, result)
  local id, ago = match(task, pattern.ONE_ID_AND_AGO)
  local kind, _, epoch = match(first, pattern.KIND_QUEUE_EPOCH)
  if not id or kind ~= (result and 'a' or 'A') or is_step(id) then return false end
  local keys, call = keys_of(name), redis.call
  local key = keys.task .. id
  local got = call('MGET', keys.conf, keys.state, key)
  local settings, s = is_idle(got[1], got[2])
  if not s or s.flows > 0 or settings.max_running or not got[3] then return false, got end
  local text, lease, spec, deleted_at, texts = as_text.succeeded(id, got[3], epoch, ago, result)
  if not text or texts.queue ~= name or texts.partition then return false, got end

  call('MSET', key, text)
  call('ZREM', keys.leases, lease)
  call('ZADD', keys.done, deleted_at, id)
  call('HINCRBY', keys.counts, 'h' .. digits(number(spec)), '-1')
  return true
end

-- Store successes. ARGV is as in settle.lua.
function fast_path.settle(ARGV)
  local words, queues = #ARGV, value_of(ARGV[3])
  local acked, got
  if words <= 7 then acked, got = acked_alone(ARGV[4], ARGV[5], ARGV[6], ARGV[7]) end
  if acked then return '1' end
  local wanted, ids, start_ages, ats, of_task = {'MGET', nil, nil, nil}, {nil}, {}, {nil}, H .. 't:'
  for i = 1, queues do
    local of = begin_ends(i, ARGV[3 + i])
    wanted[2 * i], wanted[2 * i + 1] = of.conf, of.state
  end
  local at, n, before_tasks, ended_steps = 4 + queues, 0, 2 * queues, nil
  while at <= words do
    local kind = byte(ARGV[at])
    if kind ~= 65 and kind ~= 97 then return nil end -- A, a
    ats[n + 1] = at
    for id, ago in gmatch(ARGV[at + 1], pattern.ID_AND_AGO) do
      if start_ages[id] or n == MAX_TASKS then return nil end
      if is_step(id) then
        ended_steps = ended_steps or {}
        ended_steps[#ended_steps + 1] = id
      end
      n = n + 1
      ids[n], start_ages[id], wanted[before_tasks + n + 1] = id, ago, of_task .. id
    end
    at = at + (kind == 65 and 2 or 3)
  end
  got = got or redis.call(unpack(wanted))
  for i = 1, queues do
    local e = ends[i]
    e.settings, e.state = is_idle(got[2 * i - 1], got[2 * i])
    if not e.state then return nil end
  end

  local sets, lives = {'MSET', nil, nil}, home and ended_steps and {}
  local e, epoch, result
  for i = 1, n do
    local record, first, id = got[before_tasks + i], ats[i], ids[i]
    if first then
      local kind, queue_at, of_all = match(ARGV[first], pattern.KIND_QUEUE_EPOCH)
      e, epoch, result = ends[value_of(queue_at)], of_all, kind == 'a' and ARGV[first + 2]
    end
    if not record then return nil end
    local text, lease, spec, deleted_at, texts = as_text.succeeded(id, record, epoch, start_ages[id], result)
    if lives and is_step(id) then lives[#lives + 1] = match(match(record, pattern.LINES_2_AND_3), 'y(%d+)') or '0' end
    if not text or texts.queue ~= e.name then return nil end
    if texts.partition then
      if e.settings.aging > 0 then return nil end
      if e.partitions == NONE then e.partitions, e.members = {}, {} end
      local partitions, members = e.partitions, e.members
      partitions[#partitions + 1], members[#members + 1] = texts.partition, lease_member.ready_member(lease)
    end
    sets[2 * i] = wanted[before_tasks + i + 1]
    sets[2 * i + 1] = text
    local m, done, counts = e.n + 1, e.done, e.counts
    e.n, e.leases[m + 2], done[2 * m + 1] = m, lease, deleted_at
    done[2 * m + 2] = id
    counts[spec] = (counts[spec] or 0) - 1
  end
  for i = 1, queues do
    local e = ends[i]
    local s, waiters = e.state, e.settings.max_running and e.n or 0
    if e.partitions ~= NONE then
      local left = fast_partitions.plan_settle(e.keys, e.name, s, e.partitions, e.members)
      if not left then return nil end
      e.left, waiters = left, waiters + left.joined
      if left.j ~= s.j or left.flows ~= s.flows then
        local length = #sets
        sets[length + 1] = e.keys.state
        sets[length + 2] = state_after(s, s.v, left.j, s.tag, s.plain_live, left.flows, s.due)
      end
    end
    if waiters > 0 then e.waiters = to_wake(e.name, waiters) end
  end
  local counted = ended_steps and steps.count_successes(ended_steps, lives)
  if ended_steps and not counted then return nil end

  redis.call(unpack(sets))
  for i = 1, counted and #counted or 0 do redis.call(unpack(counted[i])) end
  for i = 1, queues do
    local e = ends[i]
    if e.state.ranked and (e.left or e.settings.max_running) then changes.record_change(e.name, redis.call) end
    redis.call(unpack(e.leases))
    redis.call(unpack(e.done))
    for spec, by in pairs(e.counts) do redis.call('HINCRBY', e.keys.counts, 'h' .. digits(number(spec)), digits(by)) end
    if e.left then fast_partitions.write_settle(e.keys, e.name, e.left) end
    wake_up(e.keys, e.waiters)
  end
  return string.rep('1', n)
end

-- Store a plain task's success by string operations, for the general path. Returns whether the task was plain.
function ack_as_text(id, epoch, ago, result)
  local record = T[id] == nil and raw[id]
  if not record then return false end
  local text, lease, spec, deleted_at, texts = as_text.succeeded(id, record, epoch, ago, result)
  if not text or texts.partition or texts.limit or (home and is_step(id)) then return false end
  if is_step(id) then steps.ended[#steps.ended + 1] = {id = id, succeeded = true} end
  local q = queue(texts.queue)
  raw[id] = text
  local n = #sets
  sets[n + 1], sets[n + 2] = H .. 't:' .. id, text
  zrem(queue_set(q, 'leases'), lease)
  zadd(queue_set(q, 'done'), id, tonumber(deleted_at))
  count(q, 'h' .. number(spec), -1)
  q.started = q.started - 1
  if q.max_running then wake(q.name, 1) end
  update_eligibility(q, q.plain)
  return true
end

end

end
