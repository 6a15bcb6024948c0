-- Partitions. The unpartitioned tasks of a queue count as one partition. Stored names call either a *flow*. Port of
-- memory/records.py and policy/partition_fairness.py.
--
-- part:<len>:<q>:<code>   ZSET of ready members by score: a partition's ready list
-- line:<spec>:<q>         the same for unpartitioned tasks
-- turns:<spec>:<q>        ZSET of the eligible partitions, by the spec of their heads: the serving order.
--                         Strict: the score is (9 - priority) * 2^49 + tag, and the member is the code.
--                         Aging: the score is dispatch_at, and the member is turn_member in format.lua
-- flows:<q>               HASH code → state string (format.lua), only for a partition that is running, waiting or
--                         stopped, or has a weight
--                           live           it is in the serving order
--                           tag, weight    see policy/partition_fairness.py
--                           aside          the number of its tasks that await a retry or are parked
--                           blocked_until  a retry or deferral of the task blocked_seq blocks it until then
--                           paused         an operator has paused it
--                           held_by        the id of the dead letter that holds it
--                           parked         if ordered, its first parked task; no task behind that may start
--                           running, run   the number of running tasks and, if ordered, their members in order
-- heads:<len>:<q>:<code>  ZSET of an ordered partition's parked tasks, with their ready-list scores
-- blocks:<q>              ZSET of blocked partitions (blocked_seq and code), by the end of the block
--
-- Between calls, a partition exists if it has a ready list or a state string. A million partitions therefore cost only
-- their ready lists and serving-order entries.

local cache_partitions, load_partitions, load_with_partitions, forget, get_partition, tag_of, touch
local has_ready_tasks, stopped, partition_room, partition_or_new
local update_eligibility, sync, unblock, block, blocked_partition, run_add, run_drop, add_parked, drop_parked
do

-- Return the set and member of a partition with this head in the serving order.
local function turn_place(q, f, head)
  return zset(K('turns:' .. spec_in(head), q.name)), turn_member(q, f.code, head)
end

-- Return a partition that does not exist yet. Rare fields, from max_running to parked, are omitted until they are set,
-- because a table with all of them takes twice as long to create.
local function new_partition(q, name)
  return {
    code = name, ordered = byte(name) == 33, line = zset(K2('part', q.name, name)),
    exists = false, live = false, tag = 0, weight = 1, aside = 0, run = NONE, running = 0, paused = false
  }
end

-- Create, on first use, partition_of (the queue's partitions by code) and read_texts (their stored state strings).
function cache_partitions(q)
  if not q.partition_of then q.partition_of, q.read_texts = {}, {} end
end

-- Read the state strings of these partitions in one command, unless they are already loaded.
function load_partitions(q, names)
  cache_partitions(q)
  local unread, seen = {}, {}
  for i = 1, #names do
    local name = names[i]
    if name ~= '' and not q.partition_of[name] and not seen[name] then unread[#unread + 1], seen[name] = name, true end
  end
  for from = 1, #unread, 4000 do
    local upto = min(from + 3999, #unread)
    local got = redis.call('HMGET', K('flows', q.name), unpack(unread, from, upto))
    for i = from, upto do q.read_texts[unread[i]] = got[i - from + 1] end
  end
end

-- Read these tasks and their partitions.
function load_with_partitions(q, ids)
  load_tasks(ids)
  local codes = {}
  for i = 1, #ids do
    local t = task(ids[i])
    if t then codes[#codes + 1] = code(t) end
  end
  load_partitions(q, codes)
end

function forget(f)
  f.exists, f.live, f.tag, f.weight, f.max_running, f.aside, f.run, f.running = false, false, 0, 1, nil, 0, NONE, 0
  f.blocked_until, f.blocked_seq, f.paused, f.held_by, f.parked, f.parked_score = nil, nil, false, nil, nil, nil
end

-- Return the partition for a code. Its `exists` field may be false.
function get_partition(q, name)
  if name == '' then return q.plain end
  cache_partitions(q)
  local f = q.partition_of[name]
  if f then return f end
  local text = q.read_texts[name]
  if text == nil then text = redis.call('HGET', K('flows', q.name), name) end
  f = new_partition(q, name)
  q.partition_of[name] = f
  local head = zfirst(f.line)
  if text then
    local live, tag, weight, max_running, aside, blocked_until, blocked_seq, paused, running, held_by, parked, run =
      match(text, pattern.PARTITION)
    f.exists, f.live, f.tag, f.weight, f.stored = true, live == '1', tonumber(tag), tonumber(weight), true
    f.max_running, f.aside, f.blocked_until = tonumber(max_running), tonumber(aside), tonumber(blocked_until)
    f.blocked_seq, f.paused, f.running = blocked_seq, paused == '1', tonumber(running)
    if held_by ~= '' then f.held_by = held_by end
    if parked ~= '' then
      local s, m = match(parked, pattern.SCORE_AND_MEMBER)
      f.parked_score, f.parked = tonumber(s), m
    end
    if run ~= '' then
      f.run = {}
      for s, m in gmatch(run, pattern.SCORE_AND_MEMBER) do f.run[#f.run + 1] = {tonumber(s), m} end
    end
  elseif head then
    f.exists, f.live, f.tag = true, true, nil -- its tag is read from the serving order on demand
  end
  if f.live and head then f.turn_set, f.turn_member = turn_place(q, f, head) end
  return f
end

function tag_of(q, f)
  if f.tag == nil then
    local s = q.aging == 0 and redis.call('ZSCORE', f.turn_set.key, f.turn_member)
    f.tag = s and s - floor(s / PB) * PB or 0
  end
  return f.tag
end

function touch(q, f)
  if not f.dirty then
    f.dirty = true
    if q.touched == NONE then q.touched = {} end
    q.touched[#q.touched + 1] = f
  end
end

function has_ready_tasks(q, f)
  if not f.plain then return zfirst(f.line) ~= nil end
  local lines = sets_of_specs(q, 'line')
  for i = 1, #lines do
    if zfirst(lines[i]) then return true end
  end
  return false
end

function stopped(f) return f.blocked_until or f.held_by or f.paused end

function partition_room(f) return f.max_running and max(0, f.max_running - f.running) end

local function eligible(q, f)
  if stopped(f) or (f.ordered and f.running > 0) or partition_room(f) == 0 then return false end
  if not has_ready_tasks(q, f) then return false end
  if not f.parked then return true end
  local m, s = zfirst(f.line)
  return sorts_before(s, m, f.parked_score, f.parked)
end

-- Return the partition for a code, creating it if necessary. Once a queue has a partition, its unpartitioned tasks take
-- turns too.
function partition_or_new(q, name)
  local f = get_partition(q, name)
  if not f.exists then
    if q.flows == 0 then q.plain.live = has_ready_tasks(q, q.plain) end
    f.exists, q.flows, q.dirty = true, q.flows + 1, true
    touch(q, f)
  end
  return f
end

-- After a change to a partition, update whether it is in the serving order, and delete it if it is empty. `sync` writes
-- its entry.
function update_eligibility(q, f)
  if f.plain and q.flows == 0 then return end -- there are no partitions to take turns with
  local can = eligible(q, f)
  if can and not f.live and q.flows > 0 and q.aging == 0 then
    q.j, f.tag = join(q.j, q.v, tag_of(q, f))
    q.dirty = true
  end
  if can and not f.live then
    mark_live(q)
    wake(q.name, 1)
  end
  if f.live and not can and not (f.ordered and f.running > 0) then
    if q.stopped == NONE then q.stopped = {} end
    q.stopped[#q.stopped + 1] = f
  end
  if f.plain then
    if f.live ~= can then f.live, q.dirty = can, true end
    return
  end
  tag_of(q, f)
  f.live = can
  touch(q, f)
  if not can and f.running == 0 and f.aside == 0 and not stopped(f) and not has_ready_tasks(q, f) then
    forget(f)
    q.flows, q.dirty = q.flows - 1, true
  end
end

-- Record the serving-order entries and state strings of the changed partitions in this call's tables.
function sync(q)
  if #q.touched == 0 then return end
  for i = 1, #q.touched do
    local f = q.touched[i]
    f.dirty = nil
    local set, m, s
    if f.live then
      local head, hs = zfirst(f.line)
      set, m = turn_place(q, f, head)
      s = q.aging > 0 and hs or priority_score(head) + tag_of(q, f)
    end
    if f.turn_set and (f.turn_set ~= set or f.turn_member ~= m) then zrem(f.turn_set, f.turn_member) end
    if set and (f.turn_set ~= set or f.turn_member ~= m or f.turn_score ~= s) then zadd(set, m, s) end
    f.turn_set, f.turn_member, f.turn_score = set, m, s
    local more = f.exists and (not f.live or f.running > 0 or f.aside > 0 or f.weight ~= 1 or f.max_running or f.parked)
    q.texts = q.texts or {}
    if more then
      tag_of(q, f)
      q.texts[f.code], f.stored = as_text.partition(f), true
    elseif f.stored then
      q.texts[f.code], f.stored = false, false
    end
  end
  q.touched = NONE
end

-- ── temporary blocks ──

-- Return the partition that a member of blocks:<q> refers to.
function blocked_partition(q, member) return get_partition(q, sub(member, 9)) end

function unblock(q, f)
  if f.blocked_until then
    zrem(queue_set(q, 'blocks'), f.blocked_seq .. f.code)
    f.blocked_until, f.blocked_seq = nil, nil
    touch(q, f)
  end
end

-- Block a partition until `until_us` because of the task with this seq, unless it is already blocked for longer.
function block(q, f, until_us, seq_of_task)
  if f.blocked_until and f.blocked_until >= until_us then return end
  unblock(q, f)
  f.blocked_until, f.blocked_seq = until_us, seq_of_task
  zadd(queue_set(q, 'blocks'), seq_of_task .. f.code, until_us)
  falls_due(q, until_us)
  touch(q, f)
end

-- ── parked tasks of an ordered partition; no task behind the first may start ──

local function heads(q, f) return zset(K2('heads', q.name, f.code)) end

function add_parked(q, f, s, m)
  zadd(heads(q, f), m, s)
  if not f.parked or sorts_before(s, m, f.parked_score, f.parked) then f.parked, f.parked_score = m, s end
end

function drop_parked(q, f, m)
  zrem(heads(q, f), m)
  if f.parked == m then f.parked, f.parked_score = zfirst(heads(q, f)) end
end

-- ── running tasks, which an ordered partition keeps in order ──

function run_add(f, s, m)
  f.running = f.running + 1
  if f.ordered then
    if f.run == NONE then f.run = {} end
    local run, i = f.run, #f.run + 1
    while i > 1 and sorts_before(s, m, run[i - 1][1], run[i - 1][2]) do i = i - 1 end
    table.insert(run, i, {s, m})
  end
end

function run_drop(f, m)
  f.running = f.running - 1
  for i = 1, #f.run do
    if f.run[i][2] == m then
      table.remove(f.run, i)
      return
    end
  end
end

end
