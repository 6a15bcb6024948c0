-- The fast path for simple partitions, which are not stopped and have no delayed retries, parked tasks or max_running.
-- Their state is read and written as a string (SIMPLE_PARTITION in format.lua). partitions.lua and claim.lua handle the
-- general case. A call that finds any other partition leaves the fast path (fast_path.lua lists the reasons).

local fast_partitions = {}
do

local key_of_spec, read_entries, next_ready = idle.key_of_spec, idle.read_entries, idle.next_ready

-- Return whether a partition needs a state string (see `sync` in partitions.lua).
local function has_text(live, running, weight) return not live or running > 0 or weight ~= 1 end

local function is_ordered(code) return byte(code) == 33 end -- '!'
local function turns_of(keys, name, head) return key_of_spec(keys, name, 'turns', spec_in(head)) end

-- ── publish ──

-- Create the state of an enqueue into partitions: the ZADD for each code, and the codes in order of first use.
function fast_partitions.new_lines(name) return {name = name, codes = {}, commands = {}} end

-- Return the ZADD for the message at this argument (publish.lua), or nil if the message needs the general path.
function fast_partitions.command_for(lines, ARGV, at)
  local code = ARGV[at + 4]
  if code == '' or ARGV[at + 3] ~= ';;' or ARGV[at + 5] ~= '' or ARGV[at + 7] ~= '' then return nil end
  if not match(ARGV[at + 2], pattern.NO_PARTITION_SETTINGS) then return nil end
  local command = lines.commands[code]
  if not command then
    command = {'ZADD', K2('part', lines.name, code), nil, nil}
    lines.commands[code], lines.codes[#lines.codes + 1] = command, code
  end
  return command
end

-- Return the first of a partition's new tasks: the earliest of the most urgent ones.
local function first_of(command)
  local first = command[4]
  for i = 6, #command, 2 do
    if byte(command[i]) > byte(first) then first = command[i] end
  end
  return first
end

-- Compute the remaining changes without writing. Returns true, or nil if the general path is needed. Sets:
--   j, flows  the queue's new values
--   joined    the ZADDs for partitions that join the serving order
--   texts     the HSET of partition states
--   wakes     the number of waiters to wake
function fast_partitions.plan_publish(keys, state, lines)
  local known = redis.call('HMGET', keys.flows, unpack(lines.codes))
  lines.j, lines.flows, lines.wakes, lines.joined = state.j, state.flows, 0, {}
  lines.texts = {'HSET', keys.flows, nil, nil}
  for i = 1, #lines.codes do
    local code = lines.codes[i]
    local command, ordered = lines.commands[code], is_ordered(code)
    local head, first = redis.call('ZRANGE', command[2], '0', '0')[1], first_of(command)
    local live, tag, weight, running, run = head ~= nil, 0, 1, 0, ''
    if known[i] then
      live, tag, weight, running, run = match(known[i], pattern.SIMPLE_PARTITION)
      if not live then return nil end
      live, tag, weight, running = live == '1', tonumber(tag), tonumber(weight), tonumber(running)
    elseif not head then
      lines.flows = lines.flows + 1
    end
    if not ordered then lines.wakes = lines.wakes + (#command - 2) / 2 end
    if live then
      if not head or byte(first) > byte(head) then return nil end -- its position in the serving order would change
    elseif running == 0 or not ordered then
      if head or (known[i] and running == 0) then return nil end -- no script produces this state
      lines.j, tag = join(lines.j, state.v, tag)
      lines.wakes = lines.wakes + 1
      lines.joined[#lines.joined + 1] = {turns_of(keys, lines.name, first), I(priority_score(first) + tag), code}
      if has_text(true, running, weight) then
        local texts = lines.texts
        texts[#texts + 1], texts[#texts + 2] = code, as_text.simple_partition(true, tag, weight, running, run)
      end
    end
  end
  return true
end

function fast_partitions.write_publish(lines)
  for i = 1, #lines.codes do redis.call(unpack(lines.commands[lines.codes[i]])) end
  for i = 1, #lines.joined do redis.call('ZADD', unpack(lines.joined[i])) end
  if lines.texts[3] then redis.call(unpack(lines.texts)) end
end

-- ── reserve ──

-- A queue with partitions as a candidate for `choose`. In addition to the fields in fast_path.lua, it has:
--   plain_view            the unpartitioned tasks: head, tag, and whether one was picked; false if there are none
--   codes, scores, texts  the current page of partitions in serving order
--   turn, turns_read      the position of the last partition examined, and the number of partitions read
--   view                  the view whose head is next
--   views                 the partitions from which a task was picked
--   again, again_code     the earliest next turn of a parallel partition from which a task was picked
local Candidate = {ordered = false}
Candidate.__index = Candidate

function fast_partitions.begin(c)
  c.views, c.view = {}, false
  c.plain_view = c.plain_live and {plain = true, tag = c.tag, weight = 1, head = nil, gave = false}
  c.codes, c.scores, c.texts, c.turn, c.turns_read, c.all_turns_read = NONE, NONE, NONE, 0, 0, false
  return setmetatable(c, Candidate)
end

local function next_turn(c)
  c.turn = c.turn + 1
  if c.turn > #c.codes and not c.all_turns_read then
    local specs, more = #c.state.specs, max(c.page, c.turns_read)
    -- this many are read for each spec
    if specs > 1 and c.turns_read == 0 then more = min(c.page, floor(c.page / specs) + 2) end
    c.codes, c.scores = read_entries(c.keys, c.name, 'turns', specs, c.turns_read, more)
    c.turns_read, c.turn, c.all_turns_read = c.turns_read + more, 1, #c.codes < more
    if c.codes[1] then c.texts = redis.call('HMGET', c.keys.flows, unpack(c.codes)) end
  end
end

-- Return a partition's view for this claim, or nil if the partition is not simple. `line` has the members read from its
-- ready list, and `taken` is the number picked.
local function view_of(c, code, score, text)
  local weight, running, run, _ = 1, 0, '', nil
  if text then
    _, _, weight, running, run = match(text, pattern.SIMPLE_PARTITION)
    if not run or run ~= '' then return nil end
    weight, running = tonumber(weight), tonumber(running)
  end
  local key = c.keys.part .. code
  local line = redis.call('ZRANGE', key, '0', '1')
  if not line[1] then return nil end
  return {
    c = c, code = code, ordered = is_ordered(code), tag = score - floor(score / PB) * PB, weight = weight,
    running = running, key = key, line = line, head = line[1], taken = 0, group = false, plain = false
  }
end

function Candidate.best(c)
  local plain = c.plain_view
  if plain and not plain.head then plain.head = next_ready(c, c.page) end
  if not c.view or c.view ~= plain then next_turn(c) end
  local code, score = c.codes[c.turn], c.scores[c.turn]
  local view
  if plain and plain.head then
    local s = priority_score(plain.head) + plain.tag
    if not code or sorts_before(s, '', score, code) then view, code, score = plain, '', s end
  end
  if c.again and not (code and sorts_before(score, code, c.again, c.again_code)) then
    halted = true -- a parallel partition would get a second turn in this claim
    return false
  end
  if not code then return false end
  view = view or view_of(c, code, score, c.texts[c.turn])
  if not view then
    halted = true
    return false
  end
  c.view, c.band = view, byte(view.head) - 48
  return true
end

function Candidate.take(c)
  local v = c.view
  local m = v.head
  c.v, v.tag = take_turn(c.v, v.tag, v.weight)
  if v.plain then
    v.gave, v.head = true, nil
    return m, c
  end
  v.taken = 1
  if not v.ordered and v.line[2] then
    local s = priority_score(v.line[2]) + v.tag
    if not c.again or sorts_before(s, v.code, c.again, c.again_code) then c.again, c.again_code = s, v.code end
  end
  c.views[#c.views + 1] = v
  return m, v
end

function Candidate.follow(c, v, spec, wanted)
  local n = #v.line
  if v.taken == n and n > 1 then
    local more = redis.call('ZRANGE', v.key, I(n), I(n + (wanted or c.page) - 1))
    for i = 1, #more do v.line[n + i] = more[i] end
  end
  local m = v.line[v.taken + 1]
  if m and spec and spec_in(m) ~= spec then m = nil end
  if m then v.taken = v.taken + 1 end
  return m
end

-- After choosing, update the tag of the unpartitioned tasks and whether any remain.
function fast_partitions.read_unpartitioned(c)
  local plain = c.plain_view
  if plain and plain.gave then c.tag, c.plain_live = plain.tag, (plain.head or next_ready(c, 1)) ~= nil end
end

local function in_run(m) return I(priority_score(m) + number(seq_in(m))) .. ' ' .. m end

-- Write a claim's effects on the partitions from which it took tasks.
function fast_partitions.write_claim(c)
  local keys, texts, left, entered = c.keys, {'HSET', c.keys.flows, nil, nil}, {}, {}
  for i = 1, #c.views do
    local v = c.views[i]
    local head, behind, run = v.line[1], not v.ordered and v.line[2], ''
    if v.ordered and v.taken == 1 then
      run = in_run(head)
    elseif v.ordered then
      local parts = {}
      for j = 1, v.taken do parts[j] = in_run(v.line[j]) end
      run = concat(parts, ' ')
    end
    texts[2 * i + 1] = v.code
    texts[2 * i + 2] = as_text.simple_partition(behind, v.tag, v.weight, v.running + v.taken, run)
    redis.call('ZREM', v.key, unpack(v.line, 1, v.taken))
    local from = turns_of(keys, c.name, head)
    local to = behind and turns_of(keys, c.name, behind)
    if from ~= to then
      local command = left[from] or {'ZREM', from, nil}
      left[from], command[#command + 1] = command, v.code
    end
    if to then
      local command = entered[to] or {'ZADD', to, nil, nil}
      entered[to], command[#command + 1], command[#command + 2] = command, I(priority_score(behind) + v.tag), v.code
    end
  end
  redis.call(unpack(texts))
  for _, command in pairs(left) do redis.call(unpack(command)) end
  for _, command in pairs(entered) do redis.call(unpack(command)) end
end

-- ── settle ──

-- Compute the effects of successes on a queue's partitions without writing. Returns nil if the general path is needed.
-- `codes` and `members` have each task's partition and ready member. The result has:
--   j, flows  the queue's new values
--   joined    the number of partitions that rejoin the serving order
--   list      the partitions
function fast_partitions.plan_settle(keys, name, state, codes, members)
  local distinct, n = {}, 0 -- the state of a partition with a long run is large, so read it once
  for i = 1, #codes do
    if codes[i] ~= codes[i - 1] then
      n = n + 1
      distinct[n] = codes[i]
    end
  end
  local texts = redis.call('HMGET', keys.flows, unpack(distinct))
  local left = {j = state.j, joined = 0, flows = state.flows, list = {}}
  local known, at = {}, 0
  for i = 1, #codes do
    local code = codes[i]
    local f = known[code]
    if code ~= codes[i - 1] then at = at + 1 end
    if not f then
      local live, tag, weight, running, run = match(texts[at] or '', pattern.SIMPLE_PARTITION)
      if not live then return nil end
      f = {
        code = code, ordered = is_ordered(code), live = live == '1', tag = tag + 0, weight = idle.value_of(weight),
        running = idle.value_of(running), run = run, run_at = 1, head = false
      }
      known[code], left.list[#left.list + 1] = f, f
    end
    f.running = f.running - 1
    if f.ordered then
      local first, behind = match(f.run, pattern.FIRST_OF_RUN, f.run_at)
      if first ~= members[i] then return nil end
      f.run_at = behind
    end
    if f.running == 0 and not f.live then
      f.head = redis.call('ZRANGE', keys.part .. code, '0', '0')[1]
      if not f.head then
        left.flows = left.flows - 1
      elseif f.ordered then
        left.j, f.tag = join(left.j, state.v, f.tag)
        left.joined, f.live = left.joined + 1, true
      else
        return nil -- no script produces this state
      end
    end
  end
  return left
end

function fast_partitions.write_settle(keys, name, left)
  local texts, gone = {'HSET', keys.flows, nil, nil}, {'HDEL', keys.flows, nil}
  for i = 1, #left.list do
    local f = left.list[i]
    if f.head then
      redis.call('ZADD', turns_of(keys, name, f.head), I(priority_score(f.head) + f.tag), f.code)
    end
    if (f.running == 0 and not f.live) or not has_text(f.live, f.running, f.weight) then
      gone[#gone + 1] = f.code
    else
      local run = sub(f.run, f.run_at)
      texts[#texts + 1], texts[#texts + 2] = f.code, as_text.simple_partition(f.live, f.tag, f.weight, f.running, run)
    end
  end
  if texts[3] then redis.call(unpack(texts)) end
  if gone[3] then redis.call(unpack(gone)) end
end

end
