-- The general path of a claim: its candidates for `choose`, and its writes. Port of Queue in policy/claim.py and of
-- memory/eligibility.py.
--
-- A candidate c has these fields:
--   q       its queue
--   runs    the specs that the claim can run, or nil for all
--   page    how many members of a ready list to read at a time
--   heap    the partitions that compete for the next turn, as a sorted list starting at `first`. A partition that
--           takes a turn is reinserted near the end, so few entries move
--   turns   reads more partitions in serving order; nil once all are read
--   parked  {view, position} of the tasks that the claim parks
--   again   the partition that supplied the last head, until it competes again
-- A view v is one partition of a candidate:
--   members, scores  the entries read from its ready list
--   read             reads the next entry; nil at the end
--   at               how many entries were picked or parked

local queue_candidate, deliver, write_back, PARK, parked_now
do

PARK = 100 -- maximum number of tasks that one claim parks
resets[#resets + 1] = function() parked_now, halted = 0, false end

local function view_head(v)
  local m = v.members[v.at + 1]
  if m == nil and v.read then
    local s
    m, s = v.read()
    if m then
      v.members[v.at + 1], v.scores[v.at + 1] = m, s
    else
      v.read = nil
    end
  end
  return m
end

-- Return a partition's sort key in the heap: a score, and a string that breaks ties.
local function heap_key(c, v)
  local m, s = v.members[v.at + 1], v.scores[v.at + 1]
  if c.aging then return s, m end
  return priority_score(m) + v.tag, v.code
end

-- Return whether this claim cannot run the task. Such a head hides its whole partition.
local function hides(c, m) return c.runs and not c.runs[spec_in(m)] end

-- Return whether the task has a limit without a free slot.
local function full(c, m)
  if not has_limit(c.q, spec_in(m)) then return false end
  local numbers, texts = numbers_and_texts(id_in(m))
  return texts ~= nil and limits.free(texts.limit, texts.terms or numbers.slots) <= 0
end

local function take_slot(c, m)
  if not has_limit(c.q, spec_in(m)) then return end
  local numbers, texts = numbers_and_texts(id_in(m))
  if texts then limits.start(texts.limit, texts.terms or numbers.slots) end -- otherwise its record was deleted
end

-- Add a partition to the heap if this claim may take its next task.
local function compete(c, v)
  local m = view_head(v)
  if m == nil or v.room == 0 or (c.gated and hides(c, m)) then return end
  v.heap_score, v.heap_text = heap_key(c, v)
  local heap, i = c.heap, #c.heap + 1
  while i > c.first and sorts_before(v.heap_score, v.heap_text, heap[i - 1].heap_score, heap[i - 1].heap_text) do
    heap[i] = heap[i - 1]
    i = i - 1
  end
  heap[i] = v
end

local function pop(c)
  local v = c.heap[c.first]
  c.first = c.first + 1
  return v
end

-- Return an iterator over a partition's startable tasks. In an ordered partition, it stops at a parked task.
local function ready_list_reader(f, page)
  local entries = walk({f.line}, 1, page)
  if not f.parked then return entries end
  return function()
    local m, s = entries()
    if m and sorts_before(s, m, f.parked_score, f.parked) then return m, s end
  end
end

local function new_view(c, f, read)
  return {
    c = c, f = f, code = f.code, tag = f.tag, weight = f.weight, ordered = f.ordered, room = partition_room(f),
    members = {}, scores = {}, at = 0, taken = 0, given = 0, read = read
  }
end

-- Read up to k more partitions in serving order. Returns false at the end.
local function read_partitions(c, k)
  local codes, scores = {}, {}
  while #codes < k do
    local m, s = c.turns()
    if not m then break end
    codes[#codes + 1], scores[#scores + 1] = code_in_turn(c.aging, m), s
  end
  if #codes == 0 then return false end
  load_partitions(c.q, codes)
  for i = 1, #codes do
    local f = get_partition(c.q, codes[i])
    if not c.aging then
      f.tag = f.tag or scores[i] - floor(scores[i] / PB) * PB
      f.turn_score = f.turn_score or scores[i]
    end
    local v = new_view(c, f, ready_list_reader(f, c.page))
    c.views[#c.views + 1] = v
    if view_head(v) then
      c.last_score, c.last_text = heap_key(c, v)
      compete(c, v)
    end
  end
  return true
end

-- Return the partition with the next turn, reading more partitions until no unread one can precede it.
local function first_view(c)
  while c.turns do
    local v = c.heap[c.first]
    if v and c.last_score and not sorts_before(c.last_score, c.last_text, v.heap_score, v.heap_text) then break end
    if not read_partitions(c, max(c.page, #c.views)) then c.turns = nil end
  end
  return c.heap[c.first]
end

-- After a task is parked, the following ones will probably be examined too, so read them together.
local function read_ahead(v)
  if v.members[v.at + 1] then return end
  local ids = {}
  while v.read and #ids < HALF do
    local m, s = v.read()
    if not m then v.read = nil; break end
    v.members[#v.members + 1], v.scores[#v.scores + 1], ids[#ids + 1] = m, s, id_in(m)
  end
  load_tasks(ids)
end

-- ── the interface for `choose` ──

local Candidate = {}
Candidate.__index = Candidate

-- Park heads whose limits are full until one can start. Parking too many ends the claim.
function Candidate.best(c)
  if c.again then
    local v = c.again
    c.again = nil
    compete(c, v)
  end
  local v = first_view(c)
  while v and c.gated and full(c, v.members[v.at + 1]) do
    parked_now = parked_now + 1
    if parked_now > PARK then
      halted = true
      return false
    end
    pop(c)
    v.at = v.at + 1
    c.parked[#c.parked + 1] = {v, v.at}
    if not v.ordered then
      read_ahead(v)
      compete(c, v)
    end
    v = first_view(c)
  end
  if v then c.band = c.aging and 0 or tonumber(priority_in(v.members[v.at + 1])) end
  return v ~= nil
end

local function take_next(c, v)
  v.at, v.taken = v.at + 1, v.taken + 1
  if v.room then v.room = v.room - 1 end
  local m = v.members[v.at]
  if c.gated then take_slot(c, m) end
  return m
end

function Candidate.take(c)
  local v = pop(c)
  local m = take_next(c, v)
  if c.has_turns then
    c.v, v.tag = take_turn(c.v, v.tag, v.weight)
  end
  if not v.ordered then c.again = v end
  return m, v
end

function Candidate.follow(c, v, spec)
  local m = view_head(v)
  if not m or (spec and spec_in(m) ~= spec) or (c.gated and (hides(c, m) or full(c, m))) then return nil end
  return take_next(c, v)
end

function Candidate.take_line(c, n)
  local v, picks = c.plain, {}
  while v and v.at < n and view_head(v) do
    v.at = v.at + 1
    picks[2 * v.at - 1], picks[2 * v.at] = v.members[v.at], v
  end
  if v then v.taken = v.at end
  return picks
end

function queue_candidate(q, runs, page)
  local aging, gated = q.aging > 0, q.limited or runs
  local c = setmetatable({
    q = q, name = q.name, weight = q.weight, served = q.served, room = room(q), taken = 0, gated = gated, band = 0,
    is_line = q.flows == 0 and not gated, runs = runs, page = page, aging = aging,
    has_turns = q.flows > 0 and not aging, v = q.v, heap = {}, first = 1, views = {}, parked = {}
  }, Candidate)
  if q.flows > 0 then c.turns = walk(sets_of_specs(q, 'turns', runs), 2, page) end
  local lines = sets_of_specs(q, 'line', runs)
  if #lines > 0 then
    c.plain = new_view(c, q.plain, walk(lines, page, gated and max(page, HALF) or page))
    compete(c, c.plain)
  end
  return c
end

-- ── storing the result ──

local groups -- the number of runs in this claim

-- Mark a task as running. `position` is its position in the claim.
local function start(v, t, m, position, worker, batch, default_lease)
  local q, f, group = v.c.q, v.f, 0
  leave(q, t, f)
  if v.ordered and v.taken > 1 then -- a run is its own group when leases are reaped
    if not v.group then
      groups = groups + 1
      v.group = v.together and lease_member.TOGETHER + groups or groups
    end
    group = v.group
  end
  if not f.plain then
    run_add(f, v.scores[v.given], m)
    touch(q, f)
  end
  q.started = q.started + 1
  t.state, t.epoch, t.worker, t.started, t.progress, t.started_at = 'R', t.epoch + 1, worker, false, '', nil
  t.claim = batch .. format('%05.0f%05.0f', group, position)
  set_lease(q, t, now + (q.lease or default_lease))
end

-- Mark the picks as running. Returns their tasks.
function deliver(picks, worker, batch, default_lease)
  local ids, tasks = {}, {}
  for i = 1, #picks, 2 do ids[#ids + 1] = id_in(picks[i]) end
  load_tasks(ids)
  groups = 0
  for i = 1, #ids do
    local m, v, t = picks[2 * i - 1], picks[2 * i], task(ids[i])
    v.given = v.given + 1 -- for `run_add`: an ordered partition supplies consecutive members
    if t then
      start(v, t, m, i, worker, batch, default_lease)
      tasks[#tasks + 1] = t
    else -- its record was deleted
      zrem(v.f.plain and ready_list_of_spec(v.c.q, spec_in(m)) or v.f.line, m)
    end
  end
  return tasks
end

-- Park a ready task. Only its state changes, so its record need not be parsed.
local function park_ready(q, f, m, s)
  local id = id_in(m)
  local numbers, texts = numbers_and_texts(id)
  if T[id] or numbers.retry_at then
    local t = task(id)
    leave(q, t, f)
    park(q, t, f)
    return
  end
  zrem(f.plain and ready_list_of_spec(q, spec_in(m)) or f.line, m)
  wait_for_slot(q, f, m, s, texts.limit, texts.terms or numbers.slots)
  raw[id] = as_text.parked(raw[id])
  sets[#sets + 1], sets[#sets + 2] = H .. 't:' .. id, raw[id]
end

-- Store a claim's effects on a queue: service count, virtual time, parked tasks and the affected partitions.
function write_back(c)
  local q = c.q
  if c.served ~= q.served then q.served, q.service_changed = c.served, true end
  if c.v ~= q.v then q.v, q.dirty = c.v, true end
  count_starts(q, c.taken)
  for i = 1, #c.parked do
    local v, at = c.parked[i][1], c.parked[i][2]
    park_ready(q, v.f, v.members[at], v.scores[at])
  end
  for i = 0, #c.views do
    local v = c.views[i]
    if i == 0 then v = c.plain end
    if v and v.at > 0 then
      local f = v.f
      if f.tag ~= v.tag then f.tag, q.dirty = v.tag, true end
      update_eligibility(q, f)
    end
  end
end

end

-- A plan tells one queue of a cluster what was chosen from it (cluster/selection.py). Its format is
-- "heads,followers,look,seen,served":
--   heads, followers  how many tasks to claim
--   look              whether to examine the next head afterwards, and park it if necessary
--   seen, served      the queue's service count at the time of the peek, and after this claim
local plans = {}
function plans.of(text)
  local heads, followers, look, seen, served = match(text, '^(%d+),(%d+),(%d),([^,]*),([^, ]*)')
  return heads and {
    heads = tonumber(heads), followers = tonumber(followers), look = look == '1', seen = tonumber(seen),
    served = tonumber(served)
  }
end

-- Return a queue's service count after a planned claim, allowing for claims made since the peek.
function plans.served(plan, served, taken)
  local asked = plan.heads + plan.followers
  if served == plan.seen and taken == asked then return plan.served end
  return max(served, plan.served - asked) + taken
end
