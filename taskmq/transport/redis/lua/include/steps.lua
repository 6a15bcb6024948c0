-- Workflows: when steps finish, open (release) the steps that wait for them. Port of policy/workflow.py, which explains
-- steps, stages and the root.
--
-- stages:<workflow>  ZSET of the stages as "first:last:opens", by last. `opens` has, for each dependent stage, the
--                    kind of edge (o ok, f failed, e ended) and its first step, for example "o4f7"
-- waits:<workflow>   HASH <first> → how many steps the stage waits for, s<first> → how many steps it has, root → the
--                    id of the task that finishes with the workflow, left → "first:last," of runnable steps that
--                    are not opened yet
-- looks              ZSET of workflows by the time of their next check
--
-- In a cluster, a workflow has its own slot. A call on a queue writes a *note* of each event, and its caller delivers
-- the notes to the workflow (cluster/workflows.py):
-- ends               HASH of "id:life:kind". `life` is the step's replay count, and `kind` is g (succeeded),
--                    b (finished otherwise) or r (replayed). A task that returned steps has "id:epoch:w<workflow>"
-- seen:<workflow>    HASH of the notes already counted, because a note may arrive twice
--
-- A waiting step is due in the year 2223 (state.py). Opening it replaces that date in its timestamps with the present.

do

local UNKNOWN = 8000000000000000 -- state.py
steps.UNKNOWN = UNKNOWN
local TIMES = {'available_at', 'retry_at', 'expires_at', 'deadline_at'}

-- by_id has this call's view of each workflow: n caches its fields in waits:<workflow>, `stages` has the stages read so
-- far, and `left` has the steps that this call could not open. `opened` counts the steps that this call has opened.
local by_id, opened = {}, 0
resets[#resets + 1] = function()
  if next(by_id) then by_id = {} end
  opened = 0
end

local function workflow(id)
  local w = by_id[id]
  if not w then
    w = {id = id, key = H .. 'waits:' .. id, n = {}, stages = {}, left = ''}
    by_id[id] = w
  end
  return w
end

local function split(id) return workflow(sub(id, 1, 26)), tonumber(sub(id, 27), 16) end -- _utils/ids.py

-- Return one of a workflow's counts, or nil if the workflow was deleted.
local function get(w, field)
  local n = w.n[field]
  if n == nil then
    n = tonumber(redis.call('HGET', w.key, field) or '') or false
    w.n[field] = n
  end
  return n or nil
end

-- Set one of a workflow's counts. All of them are written by one command.
local function put(w, field, n)
  w.n[field] = n
  if not w.command then
    w.command, w.at = {'HSET', w.key}, {}
    W[#W + 1] = w.command
  end
  local at = w.at[field]
  if not at then
    at = #w.command + 2
    w.at[field], w.command[at - 1] = at, field
  end
  w.command[at] = I(n)
end

-- Return the stage of a step.
local function stage_of(w, number)
  for i = 1, #w.stages do
    local s = w.stages[i]
    if s.first <= number and number <= s.last then return s end
  end
  local text = redis.call('ZRANGEBYSCORE', H .. 'stages:' .. w.id, I(number), '+inf', 'LIMIT', '0', '1')[1]
  local first, last, opens = match(text, '^(%d+):(%d+):(.*)$')
  local s = {first = tonumber(first), last = tonumber(last), opens = opens, field = first}
  w.stages[#w.stages + 1] = s
  return s
end

local function fulfils(kind, succeeded) return kind == 'e' or (kind == 'o') == succeeded end

-- Make a waiting step, or a task that waits for steps, due. Other tasks are unaffected.
function steps.open(id)
  local t = task(id)
  if not t or match(t.state, '[RSFCE]') then return end
  if max(t.numbers.available_at or 0, t.numbers.retry_at or 0) < UNKNOWN then return end
  local q = queue(t.texts.queue)
  local f = get_partition(q, code(t))
  if t.state == 'W' then -- it is in the ready list of an ordered partition that it blocks
    leave(q, t, f)
    set(t, 'retry_at', now)
    make_ready(q, t, f)
    unblock(q, f)
    update_eligibility(q, f)
    return finish_operation(q)
  end
  leave(q, t, f)
  for i = 1, #TIMES do
    local at = t.numbers[TIMES[i]]
    if at and at >= UNKNOWN then set(t, TIMES[i], at - UNKNOWN + now) end
  end
  if t.numbers.available_at > now then wait_until(q, t, 'D', t.numbers.available_at) else enter(q, t) end
  finish_operation(q)
end

-- Open as many of these steps as one call may, and record the rest in `left`.
local function open_steps(w, first, last)
  local upto = home and first - 1 or min(last, first + max(0, HALF - opened) - 1)
  local ids = {}
  for number = first, upto do ids[#ids + 1] = w.id .. format('%06x', number) end
  load_tasks(ids)
  for i = 1, #ids do steps.open(ids[i]) end
  opened = opened + #ids
  if upto < last then w.left = w.left .. I(upto + 1) .. ':' .. I(last) .. ',' end
end

local function open_root(w)
  if not home and get(w, '0') == 0 then steps.open(redis.call('HGET', w.key, 'root')) end
end

-- Append the steps that this call could not open to those that earlier calls left.
local function write_left(w)
  if w.left == '' then return end
  write('HSET', w.key, 'left', (redis.call('HGET', w.key, 'left') or '') .. w.left)
  if not home then write('ZADD', H .. 'looks', I(now), w.id) end
end

-- Count a finished step. Appends to `turns` the first steps of the stages that become runnable.
local function end_step(w, number, succeeded, turns)
  local s = stage_of(w, number)
  for kind, first in gmatch(s.opens, '(%a)(%d+)') do
    local waits = get(w, first)
    if waits > 0 and fulfils(kind, succeeded) then
      put(w, first, waits - 1)
      if waits == 1 then
        put(w, '0', get(w, '0') + get(w, 's' .. first))
        turns[#turns + 1] = tonumber(first)
      end
    elseif waits > 0 and not w.blocks then -- Ledger.blocks
      w.blocks = stage_of(w, tonumber(first)).opens ~= ''
    end
  end
  if get(w, s.field) > 0 then -- cancelled before it was runnable, so it was not counted as live
    put(w, 's' .. s.field, get(w, 's' .. s.field) - 1)
  else
    put(w, '0', get(w, '0') - 1)
  end
end

local function note(id, life, kind) write('HSET', H .. 'ends', id .. ':' .. I(life) .. ':' .. kind, '') end

-- At the end of every call, count the steps that it finished. That may open other steps, which may finish too.
function steps.count_ends()
  if home then
    for i = 1, #steps.ended do
      local ended = steps.ended[i]
      note(ended.id, ended.life, ended.succeeded and 'g' or 'b')
    end
    return
  end
  while steps.ended[1] do
    local now_ended, turns = steps.ended, {}
    steps.ended = {}
    for i = 1, #now_ended do
      local w, number = split(now_ended[i].id)
      if get(w, '0') then
        if number == 0 then
          write('ZADD', H .. 'looks', I(now), w.id) -- maintenance handles the steps that outlive the root
        else
          turns[w] = turns[w] or {}
          end_step(w, number, now_ended[i].succeeded, turns[w])
        end
      end
    end
    for w, firsts in pairs(turns) do
      for i = 1, #firsts do open_steps(w, firsts[i], stage_of(w, firsts[i]).last) end
      open_root(w)
      write_left(w)
      if w.blocks and get(w, '0') > 0 then write('ZADD', H .. 'looks', I(now), w.id) end
    end
  end
end

-- Count these successes together. Returns false, without changing anything, if they may release other steps.
local function count_all(w, numbers)
  local ended, less = {}, {['0'] = #numbers}
  for i = 1, #numbers do
    local s = stage_of(w, numbers[i])
    ended[s] = (ended[s] or 0) + 1
  end
  for s, n in pairs(ended) do
    for kind, first in gmatch(s.opens, '(%a)(%d+)') do
      if kind == 'f' then return false end -- a skipped stage may need a review
      less[first] = (less[first] or 0) + n
    end
  end
  for field, n in pairs(less) do
    if get(w, field) <= n then return false end
  end
  for field, n in pairs(less) do put(w, field, get(w, field) - n) end
  return true
end

-- For the fast path: return the commands that count these successes, or that note them in a cluster. Returns nil if
-- they may release other steps.
function steps.count_successes(ids, lives)
  if home then
    local notes = {'HSET', H .. 'ends'}
    for i = 1, #ids do notes[2 * i + 1], notes[2 * i + 2] = ids[i] .. ':' .. lives[i] .. ':g', '' end
    return {notes}
  end
  local numbers, fits = {}, true
  for i = 1, #ids do
    local w, number = split(ids[i])
    numbers[w] = numbers[w] or {}
    numbers[w][#numbers[w] + 1] = number
    fits = fits and number > 0
  end
  for w, some in pairs(numbers) do fits = fits and get(w, '0') and count_all(w, some) end
  local commands = W
  W, by_id = {}, {}
  return fits and commands or nil
end

-- Release the steps that a handler returned. Returns whether any of them can run.
function steps.begin(id, t)
  if home then
    note(t.id, t.epoch, 'w' .. id)
    return true
  end
  local w = workflow(id)
  if not get(w, '0') then return false end
  open_steps(w, 1, get(w, 's0'))
  write_left(w)
  return get(w, '0') > 0
end

-- Return whether this call has left runnable steps unopened.
function steps.some_left()
  for _, w in pairs(by_id) do
    if w.left ~= '' then return true end
  end
end

-- Open the steps that earlier calls left. Returns whether more remain.
function steps.open_left(id)
  local w = workflow(id)
  if not get(w, '0') then return false end
  local left = redis.call('HGET', w.key, 'left') or ''
  for first, last in gmatch(left, '(%d+):(%d+),') do open_steps(w, tonumber(first), tonumber(last)) end
  if left ~= '' then write('HSET', w.key, 'left', w.left) end
  open_root(w)
  return w.left ~= ''
end

-- Open what ARGV names from position `from`, regardless of the counts (unblock.lua).
function steps.unblock(id, ARGV, from)
  local w = workflow(id)
  if not get(w, '0') then return end
  for i = from, #ARGV do
    local word = ARGV[i]
    local first, last = match(word, '^(%d+):(%d+)$')
    if word == 'root' then
      steps.open(redis.call('HGET', w.key, 'root'))
    elseif first then
      open_steps(w, tonumber(first), tonumber(last))
    elseif (get(w, word) or 0) > 0 then
      put(w, word, 0)
      put(w, '0', get(w, '0') + get(w, 's' .. word))
      open_steps(w, tonumber(word), stage_of(w, tonumber(word)).last)
    end
  end
  write_left(w)
end

-- Undo the counts of a failed step that will run again.
local function take_back(id)
  local w, number = split(id)
  if number == 0 or not get(w, '0') then return end
  put(w, '0', get(w, '0') + 1)
  for kind, first in gmatch(stage_of(w, number).opens, '(%a)(%d+)') do
    local waits = get(w, first)
    if waits > 0 and fulfils(kind, false) then put(w, first, waits + 1) end
  end
end

-- Record that a failed step is requeued. `life` is its new replay count.
function steps.count_replay(id, life)
  if home then return note(id, life, 'r') end
  take_back(id)
end

-- Return whether a note was already counted. Notes are looked up and recorded a hundred at a time.
local seen = {}
local function is_seen(id, ARGV, i, from)
  local at = (i - from) % 100
  if at == 0 then
    local key, upto, known = H .. 'seen:' .. id, min(#ARGV, i + 99), {'HSET', H .. 'seen:' .. id}
    seen = redis.call('HMGET', key, unpack(ARGV, i, upto))
    for j = i, upto do known[#known + 1], known[#known + 2] = ARGV[j], '' end
    W[#W + 1] = known
  end
  return seen[at + 1]
end

-- In a workflow's slot, count the notes "number:life:kind" from ARGV[from] on. opened_since has the steps that an
-- earlier call returned and the caller has opened. Returns the steps to open now, the root if it may run, and 1 if the
-- workflow needs a review.
function steps.count_notes(id, opened_since, ARGV, from)
  local w = workflow(id)
  if not get(w, '0') then return {'', '', 0} end
  local left = redis.call('HGET', w.key, 'left') or ''
  if left == opened_since then left = '' end
  local notes, succeeded, turns = {}, {}, {}
  for i = from, #ARGV do
    if not is_seen(id, ARGV, i, from) then
      local number, kind = match(ARGV[i], '^(%d+):%d+:(%a)')
      notes[#notes + 1] = {number = tonumber(number), kind = kind}
      if kind == 'g' then succeeded[#succeeded + 1] = tonumber(number) end
    end
  end
  local counted = #succeeded == #notes and count_all(w, succeeded)
  for i = 1, counted and 0 or #notes do
    local number, kind = notes[i].number, notes[i].kind
    if kind == 'r' then
      take_back(id .. format('%06x', number))
    elseif kind == 'w' then
      open_steps(w, 1, get(w, 's0'))
    else
      end_step(w, number, kind == 'g', turns)
    end
  end
  for i = 1, #turns do open_steps(w, turns[i], stage_of(w, turns[i]).last) end
  left = left .. w.left
  write('HSET', w.key, 'left', left)
  local root = get(w, '0') == 0 and redis.call('HGET', w.key, 'root') or ''
  send()
  return {left, root, w.blocks and root == '' and 1 or 0}
end

end
