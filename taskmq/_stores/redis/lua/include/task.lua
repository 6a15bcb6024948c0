-- This call's tasks as tables (format.lua).
--
-- log:<id>  a task's failed attempts, one JSON object on each line
--
-- @export available_at change code_of limit_of load_batch load_task load_tasks new_task next_seq numbers_and_texts
-- @export partition_code priority_score ready_score sorts_before

tasks, raw, changed = {}, {}, {}
resets[#resets + 1] = function()
  if next(tasks) then tasks = {} end
  if next(raw) then raw = {} end
  if changed[1] then changed = {} end
end

-- Read the tasks whose ids are in a list, from position `from` on, and return the ids. (unpack is limited to 8,000.)
local function load_tasks(list, from)
  local ids, keys, missing, n = from and arguments_from(list, from) or list, {}, {}, 0
  for i = 1, #ids do
    local id = ids[i]
    if raw[id] == nil and tasks[id] == nil then
      n = n + 1
      keys[n], missing[n] = shared_prefix .. 't:' .. id, id
      raw[id] = false
    end
  end
  for from = 1, n, 4000 do
    local values = redis.call('MGET', unpack(keys, from, min(from + 3999, n)))
    for i = 1, #values do raw[missing[from + i - 1]] = values[i] end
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

local function load_task(id)
  local task = tasks[id]
  if task == nil then
    if raw[id] == nil then raw[id] = redis.call('GET', shared_prefix .. 't:' .. id) end
    task = raw[id] and parse(id, raw[id])
    tasks[id] = task
  end
  return task
end

-- Return a task's numbers and strings without parsing the rest, or nil if it does not exist.
local function numbers_and_texts(id)
  local task = tasks[id]
  if task then return task.numbers, task.texts end
  if raw[id] == nil then raw[id] = redis.call('GET', shared_prefix .. 't:' .. id) end
  local numbers, texts = match(raw[id] or '', pattern.LINES_2_AND_3)
  if numbers then return numbers_in(numbers), texts_in(texts) end
end

local function change(task)
  if not task.dirty then
    task.dirty = true
    changed[#changed + 1] = task
  end
end

local function new_task(id, text)
  local task = parse(id, text)
  tasks[id] = task
  task.new = true
  change(task)
  return task
end

local function available_at(task) return task.numbers.available_at or task.numbers.created_at end
-- Return the code of the partition that a task with these fields is in, which is its customer while it is lent.
local function code_of(numbers, texts) return numbers.lent and texts.customer or texts.partition or '' end
local function partition_code(task) return code_of(task.numbers, task.texts) end
-- its key, and n or terms
local function limit_of(task) return task.texts.limit, task.texts.terms or task.numbers.slots end

-- Return a task's score in its ready list (_rules/order.py).
local function ready_score(queue, task)
  if queue.aging > 0 then return available_at(task) - task.priority * queue.aging end
  return (9 - task.priority) * PRIORITY_STEP + decode_eight(task.seq)
end
local function priority_score(member) return (57 - byte(member)) * PRIORITY_STEP end -- '9'
local function sorts_before(first_score, first_member, second_score, second_member)
  return first_score < second_score or (first_score == second_score and bytes_precede(first_member, second_member))
end

-- Return the next seq in base 64. All queues of a single server share the sequence.
local function next_seq()
  if not seq then
    stored_seq = redis.call('GET', shared_prefix .. 'seq') or '0'
    seq = tonumber(stored_seq)
  end
  seq = seq + 1
  return encode_eight(seq)
end
