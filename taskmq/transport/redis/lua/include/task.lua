-- This call's tasks as tables (format.lua).
--
-- log:<id>  a task's failed attempts, one JSON object on each line

local T -- tasks by id; false if the task does not exist
local raw -- the records read so far, by id; they are parsed on demand
local changed -- tasks to be written
T, raw, changed = {}, {}, {}
resets[#resets + 1] = function()
  if next(T) then T = {} end
  if next(raw) then raw = {} end
  if changed[1] then changed = {} end
end

-- Read the tasks whose ids are in a list, from position `from` on, and return the ids. (unpack is limited to 8,000.)
local function load_tasks(list, from)
  local ids, keys, missing, n = list, {}, {}, 0
  if from then
    ids = {}
    for i = from, #list do ids[i - from + 1] = list[i] end
  end
  for i = 1, #ids do
    local id = ids[i]
    if raw[id] == nil and T[id] == nil then
      n = n + 1
      keys[n], missing[n] = H .. 't:' .. id, id
      raw[id] = false
    end
  end
  for from = 1, n, 4000 do
    local got = redis.call('MGET', unpack(keys, from, min(from + 3999, n)))
    for i = 1, #got do raw[missing[from + i - 1]] = got[i] end
  end
  return ids
end

-- Read the first tasks of a list, starting at `from`, until their records add up to about 1 MiB. Returns the ids that
-- were read, and whether any were left out. A script's run time grows with the bytes it reads, and blocks the server.
local function load_batch(list, from)
  local ids, bytes = {}, 0
  for first = from or 1, #list, 8 do
    if bytes > 1048576 then return ids, true end
    local page = load_tasks({unpack(list, first, min(first + 7, #list))})
    for i = 1, #page do
      ids[#ids + 1], bytes = page[i], bytes + #(raw[page[i]] or '')
    end
  end
  return ids, false
end

local function task(id)
  local t = T[id]
  if t == nil then
    if raw[id] == nil then load_tasks({id}) end
    t = raw[id] and parse(id, raw[id])
    T[id] = t
  end
  return t
end

-- Return a task's numbers and strings without parsing the rest, or nil if it does not exist.
local function numbers_and_texts(id)
  local t = T[id]
  if t then return t.numbers, t.texts end
  if raw[id] == nil then load_tasks({id}) end
  local numbers, texts = match(raw[id] or '', pattern.LINES_2_AND_3)
  if numbers then return numbers_in(numbers), texts_in(texts) end
end

local function change(t)
  if not t.dirty then
    t.dirty = true
    changed[#changed + 1] = t
  end
end

local function new_task(id, text)
  local t = parse(id, text)
  T[id] = t
  t.new = true
  change(t)
  return t
end

local function available_at(t) return t.numbers.available_at or t.numbers.created_at end
local function code(t) return t.texts.partition or '' end
local function limit_of(t) return t.texts.limit, t.texts.terms or t.numbers.slots end -- its key, and n or terms

-- Return a task's score in its ready list (policy/order.py).
local function score(q, t)
  if q.aging > 0 then return available_at(t) - t.priority * q.aging end
  return (9 - t.priority) * PB + number(t.seq)
end
local function priority_score(member) return (57 - byte(member)) * PB end -- '9'
local function sorts_before(as, am, bs, bm) return as < bs or (as == bs and before(am, bm)) end

-- Return the next seq in base 64. All queues of a single server share the sequence.
local function next_seq()
  if not seq then
    seq0 = redis.call('GET', H .. 'seq') or '0'
    seq = tonumber(seq0)
  end
  seq = seq + 1
  return eight(seq)
end
