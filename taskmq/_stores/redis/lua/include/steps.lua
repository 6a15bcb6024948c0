-- Workflows: when steps finish, open (release) the steps that wait for them. Port of _rules/workflow.py, which explains
-- steps, stages and the root.
--
-- stages:<workflow>  ZSET of the stages as "first:last:opens", by last. `opens` has, for each dependent stage, the
--                    kind of edge (o ok, f failed, e ended) and its first step, for example "o4f7"
-- waits:<workflow>   HASH <first> → how many steps the stage waits for, s<first> → how many steps it has, root → the
--                    id of the task that finishes with the workflow, left → "first:last," of runnable steps that
--                    are not opened yet, runnable_at → "last:time," since when each of these ranges is runnable
-- steporders:<workflow>  ZSET of "queue \0 order \0 delay number": its waiting steps that have an order
-- fanouts            STRING of the workflows that have both, with spaces. Claims remove those that 1.4 has opened
-- looks              ZSET of workflows by the time of their next check
--
-- In a cluster, a workflow has its own slot. A call on a queue writes a *note* of each event, and its caller delivers
-- the notes to the workflow (cluster/workflows.py):
-- ends               HASH of "id:life:kind". `life` is the step's replay count, and `kind` is g (succeeded),
--                    b (finished otherwise) or r (replayed). A task that returned steps has "id:epoch:w<workflow>"
-- seen:<workflow>    HASH of the notes already counted, because a note may arrive twice
--
-- A waiting step is due in the year 2223 (state.py). Opening it replaces that date in its timestamps with the present.

local UNKNOWN = 8000000000000000 -- state.py
steps.UNKNOWN = UNKNOWN
local TIMES = {'available_at', 'retry_at', 'expires_at', 'deadline_at'}

-- by_id has this call's view of each workflow: n caches its fields in waits:<workflow>, `stages` has the stages read so
-- far, and `left` has the ranges that this call could not open. `opened` counts the steps that this call has opened.
local by_id, opened, fanouts, releases = {}, 0, nil, nil
resets[#resets + 1] = function()
  if next(by_id) then by_id = {} end
  opened, fanouts, releases = 0, nil, nil
end

local function workflow(id)
  local workflow = by_id[id]
  if not workflow then
    workflow = {id = id, key = shared_prefix .. 'waits:' .. id, n = {}, stages = {}, left = {}}
    by_id[id] = workflow
  end
  return workflow
end

local function split(id) return workflow(sub(id, 1, 26)), tonumber(sub(id, 27), 16) end -- _model/ids.py

-- Return one of a workflow's counts, or nil if the workflow was deleted.
local function get(workflow, field)
  local n = workflow.n[field]
  if n == nil then
    n = tonumber(redis.call('HGET', workflow.key, field) or '') or false
    workflow.n[field] = n
  end
  return n or nil
end

-- Set one of a workflow's counts. All of them are written by one command.
local function put(workflow, field, n)
  workflow.n[field] = n
  if not workflow.command then
    workflow.command, workflow.at = {'HSET', workflow.key}, {}
    pending_writes[#pending_writes + 1] = workflow.command
  end
  local position = workflow.at[field]
  if not position then
    position = #workflow.command + 2
    workflow.at[field], workflow.command[position - 1] = position, field
  end
  workflow.command[position] = int_text(n)
end

-- Return the stage of a step, or nil if it is missing or damaged.
local function stage_of(workflow, number)
  for i = 1, #workflow.stages do
    local stage = workflow.stages[i]
    if stage.first <= number and number <= stage.last then return stage end
  end
  local text = redis.call('ZRANGEBYSCORE', shared_prefix .. 'stages:' .. workflow.id, int_text(number), '+inf', 'LIMIT',
    '0', '1')[1]
  local first, last, opens = match(text or '', '^(%d+):(%d+):(.*)$')
  if not first or tonumber(first) > number then return nil end
  local stage = {first = tonumber(first), last = tonumber(last), opens = opens, field = first}
  workflow.stages[#workflow.stages + 1] = stage
  return stage
end

-- Return whether the stages that a step's end changes can be read. A damaged workflow must not fail the whole call.
local function is_countable(workflow, number)
  local stage = stage_of(workflow, number)
  if not (stage and get(workflow, stage.field)) then return false end
  for first in gmatch(stage.opens, '%d+') do
    if not get(workflow, first) then return false end
  end
  return true
end

local function fulfils(kind, succeeded) return kind == 'e' or (kind == 'o') == succeeded end

-- Make a waiting step, or a task that waits for steps, due. Other tasks are unaffected. `runnable_at` is set for a step
-- that an earlier call has left. A claim may have opened it, and it may now wait for the steps it returned.
function steps.open(id, runnable_at)
  local task = load_task(id)
  if not task or match(task.state, runnable_at and '[^D]' or '[RSFCE]') then return end
  if max(task.numbers.available_at or 0, task.numbers.retry_at or 0) < UNKNOWN then return end
  local queue = load_queue(task.texts.queue)
  local partition = get_partition(queue, partition_code(task))
  if task.state == 'W' then -- it is in the ready list of an ordered partition that it blocks
    leave(queue, task, partition)
    set(task, 'retry_at', now)
    make_ready(queue, task, partition)
    unblock(queue, partition)
    update_eligibility(queue, partition)
    return finish_operation(queue)
  end
  leave(queue, task, partition)
  for i = 1, #TIMES do
    local timestamp, start = task.numbers[TIMES[i]], TIMES[i] == 'available_at' and runnable_at or now
    if timestamp and timestamp >= UNKNOWN then set(task, TIMES[i], timestamp - UNKNOWN + start) end
  end
  if task.numbers.available_at > now then
    wait_until(queue, task, 'D', task.numbers.available_at)
  else
    enter_late(queue, task, partition)
  end
  finish_operation(queue)
end

-- Open as many of these steps as one call may, and record the rest in `left`.
local function open_steps(workflow, first, last, runnable_at)
  local last_index = slot_name and first - 1 or min(last, first + max(0, HALF - opened) - 1)
  local ids = {}
  for number = first, last_index do ids[#ids + 1] = workflow.id .. format('%06x', number) end
  load_tasks(ids)
  for i = 1, #ids do steps.open(ids[i], runnable_at) end
  opened = opened + #ids
  if last_index == last then return end
  local previous = workflow.left[#workflow.left]
  if previous and previous.last == last_index and previous.runnable_at == (runnable_at or now) then
    previous.last = last
  elseif last_index < last then
    workflow.left[#workflow.left + 1] = {first = last_index + 1, last = last, runnable_at = runnable_at or now}
  end
end

-- Return the value of the field `left` for these ranges, and that of `runnable_at`.
local function texts_of(left)
  local numbers, times = {}, {}
  for i, range in ipairs(left) do
    numbers[i] = int_text(range.first) .. ':' .. int_text(range.last) .. ','
    times[i] = int_text(range.last) .. ':' .. int_text(range.runnable_at) .. ','
  end
  return concat(numbers), concat(times)
end

-- Return the ranges that earlier calls have left. Version 1.4 records no time.
local function read_left(workflow)
  local texts, left, times = redis.call('HMGET', workflow.key, 'left', 'runnable_at'), {}, {}
  for last, time in gmatch(texts[2] or '', '(%d+):(%d+),') do times[last] = tonumber(time) end
  for first, last in gmatch(texts[1] or '', '(%d+):(%d+),') do
    left[#left + 1] = {first = tonumber(first), last = tonumber(last), runnable_at = times[last] or now}
  end
  return left
end

local function open_root(workflow)
  if slot_name or get(workflow, '0') ~= 0 then return end
  steps.open(redis.call('HGET', workflow.key, 'root'))
  write('ZADD', shared_prefix .. 'looks', 'XX', 'LT', int_text(now + 1000000), workflow.id) -- CONCLUSION_DELAY
end

local function read_fanouts()
  fanouts = fanouts or redis.call('GET', key_prefix .. 'fanouts') or ''
  return fanouts
end

local function set_fanout(id, is_listed)
  local text = string.gsub(read_fanouts(), id .. ' ', '') .. (is_listed and id .. ' ' or '')
  if #text == #fanouts then return end
  fanouts = text
  if text == '' then write('DEL', key_prefix .. 'fanouts') else write('SET', key_prefix .. 'fanouts', text) end
end

-- Return the runnable steps that are not opened yet in the workflows that have ordered steps. A *release* is an
-- ascending list of ranges, with the `id` of their workflow and their common `runnable_at`.
function steps.unopened_releases()
  if releases or slot_name or read_fanouts() == '' then return releases or NONE end
  releases = {}
  for id in gmatch(fanouts, '%x+') do
    local release, left = nil, read_left(workflow(id))
    for _, range in ipairs(workflow(id).left) do left[#left + 1] = range end -- not written yet
    for _, range in ipairs(left) do
      if not release or release.runnable_at ~= range.runnable_at or release[#release].last >= range.first then
        release = {id = id, runnable_at = range.runnable_at}
        releases[#releases + 1] = release
      end
      release[#release + 1] = range
    end
    if not release then set_fanout(id, false) end
  end
  return releases
end

-- Return {id, runnable_at} of a runnable, unopened step that goes before this ready task in its order.
function steps.predecessor(queue, task)
  for _, release in ipairs(steps.unopened_releases()) do
    for _, step in ipairs(due_lines.first_steps(queue, task, release)) do
      local score = ready_score(queue, step) - (queue.aging > 0 and UNKNOWN - release.runnable_at or 0)
      if sorts_before(score, ready_member(step), ready_score(queue, task), ready_member(task)) then
        return {id = step.id, runnable_at = release.runnable_at}
      end
    end
  end
end

-- Append the steps that this call could not open to those that earlier calls left.
local function write_left(workflow)
  if not workflow.left[1] then return end
  local stored, numbers, times = redis.call('HMGET', workflow.key, 'left', 'runnable_at'), texts_of(workflow.left)
  write('HSET', workflow.key, 'left', (stored[1] or '') .. numbers, 'runnable_at', (stored[2] or '') .. times)
  if slot_name then return end
  write('ZADD', shared_prefix .. 'looks', int_text(now), workflow.id)
  if redis.call('EXISTS', shared_prefix .. 'steporders:' .. workflow.id) == 1 then set_fanout(workflow.id, true) end
end

-- Open the steps of a stage that has become runnable.
local function open_stage(workflow, first)
  local stage = stage_of(workflow, first)
  if stage then open_steps(workflow, first, stage.last) end
end

-- Count a finished step. Appends to `turns` the first steps of the stages that become runnable.
local function end_step(workflow, number, succeeded, turns)
  if not is_countable(workflow, number) then return end
  local stage = stage_of(workflow, number)
  for kind, first in gmatch(stage.opens, '(%a)(%d+)') do
    local waits = get(workflow, first)
    if waits > 0 and fulfils(kind, succeeded) then
      put(workflow, first, waits - 1)
      if waits == 1 then
        put(workflow, '0', get(workflow, '0') + get(workflow, 's' .. first))
        turns[#turns + 1] = tonumber(first)
      end
    elseif waits > 0 and not workflow.blocks then -- Ledger.blocks
      local follower = stage_of(workflow, tonumber(first))
      workflow.blocks = follower and follower.opens ~= ''
    end
  end
  if get(workflow, stage.field) > 0 then -- cancelled before it was runnable, so it was not counted as live
    put(workflow, 's' .. stage.field, get(workflow, 's' .. stage.field) - 1)
  else
    put(workflow, '0', get(workflow, '0') - 1)
  end
end

local function note(id, life, kind)
  write('HSET', shared_prefix .. 'ends', id .. ':' .. int_text(life) .. ':' .. kind, '')
end

-- At the end of every call, count the steps that it finished. That may open other steps, which may finish too.
function steps.count_ends()
  if slot_name then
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
      local workflow, number = split(now_ended[i].id)
      if get(workflow, '0') then
        if number == 0 then
          -- maintenance handles the steps that outlive the root
          write('ZADD', shared_prefix .. 'looks', int_text(now), workflow.id)
        else
          turns[workflow] = turns[workflow] or {}
          end_step(workflow, number, now_ended[i].succeeded, turns[workflow])
        end
      end
    end
    for workflow, firsts in pairs(turns) do
      for i = 1, #firsts do open_stage(workflow, firsts[i]) end
      open_root(workflow)
      write_left(workflow)
      if workflow.blocks and get(workflow, '0') > 0 then
        write('ZADD', shared_prefix .. 'looks', int_text(now), workflow.id)
      end
    end
  end
end

-- Count these successes together. Returns false, without changing anything, if they may release other steps.
local function count_all(workflow, numbers)
  local ended, decrements = {}, {['0'] = #numbers}
  for i = 1, #numbers do
    local stage = stage_of(workflow, numbers[i])
    if not stage then return false end
    ended[stage] = (ended[stage] or 0) + 1
  end
  for stage, n in pairs(ended) do
    for kind, first in gmatch(stage.opens, '(%a)(%d+)') do
      if kind == 'f' then return false end -- a skipped stage may need a review
      decrements[first] = (decrements[first] or 0) + n
    end
  end
  for field, n in pairs(decrements) do
    if (get(workflow, field) or 0) <= n then return false end
  end
  for field, n in pairs(decrements) do put(workflow, field, get(workflow, field) - n) end
  return true
end

-- For the fast path: return the commands that count these successes, or that note them in a cluster. Returns nil if
-- they may release other steps.
function steps.count_successes(ids, lives)
  if slot_name then
    local notes = {'HSET', shared_prefix .. 'ends'}
    for i = 1, #ids do notes[2 * i + 1], notes[2 * i + 2] = ids[i] .. ':' .. lives[i] .. ':g', '' end
    return {notes}
  end
  local numbers, fits = {}, true
  for i = 1, #ids do
    local workflow, number = split(ids[i])
    numbers[workflow] = numbers[workflow] or {}
    numbers[workflow][#numbers[workflow] + 1] = number
    fits = fits and number > 0
  end
  for workflow, step_numbers in pairs(numbers) do
    fits = fits and get(workflow, '0') and count_all(workflow, step_numbers)
  end
  local commands = pending_writes
  pending_writes, by_id = {}, {}
  return fits and commands or nil
end

-- Release the steps that a handler returned. Returns whether any of them can run.
function steps.begin(id, task)
  if slot_name then
    note(task.id, task.epoch, 'w' .. id)
    return true
  end
  local workflow = workflow(id)
  if not get(workflow, '0') then return false end
  open_steps(workflow, 1, get(workflow, 's0'))
  write_left(workflow)
  return get(workflow, '0') > 0
end

-- Return whether this call has left runnable steps unopened.
function steps.some_left()
  for _, workflow in pairs(by_id) do
    if workflow.left[1] then return true end
  end
end

-- Open the steps that earlier calls left. Returns whether more remain.
function steps.open_left(id)
  local workflow = workflow(id)
  if not get(workflow, '0') then return false end
  local left = read_left(workflow)
  for _, range in ipairs(left) do open_steps(workflow, range.first, range.last, range.runnable_at) end
  local numbers, times = texts_of(workflow.left)
  if left[1] then write('HSET', workflow.key, 'left', numbers, 'runnable_at', times) end
  if left[1] and not workflow.left[1] then set_fanout(id, false) end
  open_root(workflow)
  return workflow.left[1] ~= nil
end

-- Open what ARGV names from position `from`, regardless of the counts (unblock.lua).
function steps.unblock(id, ARGV, from)
  local workflow = workflow(id)
  if not get(workflow, '0') then return end
  for i = from, #ARGV do
    local word = ARGV[i]
    local first, last = match(word, '^(%d+):(%d+)$')
    if word == 'root' then
      steps.open(redis.call('HGET', workflow.key, 'root'))
    elseif first then
      open_steps(workflow, tonumber(first), tonumber(last))
    elseif (get(workflow, word) or 0) > 0 then
      put(workflow, word, 0)
      put(workflow, '0', get(workflow, '0') + get(workflow, 's' .. word))
      open_stage(workflow, tonumber(word))
    end
  end
  write_left(workflow)
end

-- Undo the counts of a failed step that will run again.
local function take_back(id)
  local workflow, number = split(id)
  if number == 0 or not (get(workflow, '0') and is_countable(workflow, number)) then return end
  put(workflow, '0', get(workflow, '0') + 1)
  for kind, first in gmatch(stage_of(workflow, number).opens, '(%a)(%d+)') do
    local waits = get(workflow, first)
    if waits > 0 and fulfils(kind, false) then put(workflow, first, waits + 1) end
  end
end

-- Record that a failed step is requeued. `life` is its new replay count.
function steps.count_replay(id, life)
  if slot_name then return note(id, life, 'r') end
  take_back(id)
end

-- Return whether a note was already counted. Notes are looked up and recorded a hundred at a time.
local seen = {}
local function is_seen(id, ARGV, i, from)
  local position = (i - from) % 100
  if position == 0 then
    local key, last_index, command =
      shared_prefix .. 'seen:' .. id, min(#ARGV, i + 99), {'HSET', shared_prefix .. 'seen:' .. id}
    seen = redis.call('HMGET', key, unpack(ARGV, i, last_index))
    for j = i, last_index do command[#command + 1], command[#command + 2] = ARGV[j], '' end
    pending_writes[#pending_writes + 1] = command
  end
  return seen[position + 1]
end

-- In a workflow's slot, count the notes "number:life:kind" from ARGV[from] on. opened_since has the steps that an
-- earlier call returned and the caller has opened. Returns the steps to open now, the root if it may run, and 1 if the
-- workflow needs a review.
function steps.count_notes(id, opened_since, ARGV, from)
  local workflow = workflow(id)
  if not get(workflow, '0') then return {'', '', 0} end
  local unopened = redis.call('HGET', workflow.key, 'left') or ''
  if unopened == opened_since then unopened = '' end
  local notes, succeeded, turns = {}, {}, {}
  for i = from, #ARGV do
    if not is_seen(id, ARGV, i, from) then
      local number, kind = match(ARGV[i], '^(%d+):%d+:(%a)')
      notes[#notes + 1] = {number = tonumber(number), kind = kind}
      if kind == 'g' then succeeded[#succeeded + 1] = tonumber(number) end
    end
  end
  local counted = #succeeded == #notes and count_all(workflow, succeeded)
  for i = 1, counted and 0 or #notes do
    local number, kind = notes[i].number, notes[i].kind
    if kind == 'r' then
      take_back(id .. format('%06x', number))
    elseif kind == 'w' then
      open_steps(workflow, 1, get(workflow, 's0'))
    else
      end_step(workflow, number, kind == 'g', turns)
    end
  end
  for i = 1, #turns do open_stage(workflow, turns[i]) end
  unopened = unopened .. texts_of(workflow.left)
  write('HSET', workflow.key, 'left', unopened)
  local root = get(workflow, '0') == 0 and redis.call('HGET', workflow.key, 'root') or ''
  send()
  return {unopened, root, workflow.blocks and root == '' and 1 or 0}
end
