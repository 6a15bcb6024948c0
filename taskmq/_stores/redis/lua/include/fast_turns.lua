-- The fast path: a queue with partitions as a candidate for `choose`. It follows the rules of general_claim.lua.
--
-- In addition to the fields in fast_claim.lua and fast_partition_state.lua, the queue has these:
--   codes, scores               the current page of the serving order
--   state_texts, details_texts  the stored strings of those partitions
--   turn                        the position of the next partition in that page
--   turns_read                  the number of entries read from the serving order, or false at its end
--   next_view                   the first partition of the page that has had no turn, if it is loaded
--   waiting, first_waiting      the partitions that wait for a further turn and the unpartitioned tasks, sorted by
--                               `score`, and the position of the first that has not had that turn
--   best_view, limit_texts      the partition whose head is next, and the strings of that task if it has a limit
--
-- A partition is its own view, with these further fields:
--   members, read_count  the members read from its ready list, and the number asked for
--   taken, room          how many of them were picked, and how many may be
--   group, together      the group of its run in the leases, and whether the run is a batch
--
-- @export fast_turns

local fast_turns = {}

local partition_rate, load_partition, remove = limits.partition_rate, partition_state.load, partition_state.remove
local UNLIMITED = 2 ^ 40

local Candidate = {ordered = false}
Candidate.__index = Candidate

-- ── the serving order ──

-- Let a view wait for a further turn in this claim.
local function add_waiting(queue, view)
  if queue.waiting == NONE then queue.waiting = {nil, nil} end
  local waiting, position, score = queue.waiting, #queue.waiting + 1, PRIORITY_SCORES[view.tag_priority] + view.tag
  while position > queue.first_waiting
    and sorts_before(score, view.code, waiting[position - 1].score, waiting[position - 1].code)
  do
    waiting[position] = waiting[position - 1]
    position = position - 1
  end
  view.score, waiting[position] = score, view
end

local function add_unpartitioned(queue, view)
  local head = fast_queue.next_ready(queue, queue.page_size + 1)
  if head then
    view.head, view.tag_priority = head, priority_in(head)
    view.tag = queue.clocks:unpartitioned_tag(view.tag_priority)
    add_waiting(queue, view)
  end
  queue.plain_live = head ~= nil
end

-- Read the next page of the serving order. The number of entries read doubles with each page.
local function read_turns(queue)
  local spec_count, offset, page_size = #queue.state.specs, queue.turns_read, queue.page_size
  if offset > page_size then page_size = offset end
  if spec_count > 1 and offset == 0 then page_size = min(page_size, floor(page_size / spec_count) + 2) end
  -- With a plan, the state strings have the tags, and formatting a score costs the server as much as a command.
  local codes, scores =
    fast_queue.read_entries(queue.keys, queue.name, 'turns', spec_count, offset, page_size, queue.plan == NONE)
  queue.codes, queue.scores, queue.turn = codes, scores or NONE, 1
  queue.turns_read = #codes == page_size and offset + page_size
  if codes[1] then queue.state_texts, queue.details_texts = partition_state.read_many(queue, codes) end
end

-- Return the next partition in the serving order, or nil at its end.
local function load_next_view(queue)
  if not queue.codes[queue.turn] and queue.turns_read then read_turns(queue) end
  local turn = queue.turn
  local code = queue.codes[turn]
  if not code then return end
  local key = queue.keys.part .. code
  local read_count = byte(code) == 33 and 1 or 2 -- '!'; the second task of an order is needed only for a run
  local members = redis.call('ZRANGE', key, '0', read_count == 1 and '0' or '1')
  local view = load_partition(queue, code, key, queue.state_texts[turn], queue.details_texts[turn], members[1] or false)
  local room = view and view.tag_priority and (view.max_running or UNLIMITED) - view.running or 0
  if room > 0 and view.rate then room = min(room, partition_rate.tokens(view)) end
  if room <= 0 then
    halted = true
    return
  end
  if not view.tag then partition_state.read_tag(view, queue.scores[turn]) end
  queue.turn = turn + 1
  view.c = queue
  view.members = members
  view.read_count = read_count
  view.taken = 0
  view.room = room
  if view.ordered then view.group, view.together = false, false end
  return view
end

-- ── tasks ──

-- Return the member that follows those picked from a partition, or false.
local function next_member(view, page_size)
  local members, taken = view.members, view.taken
  if taken == view.read_count then
    local page = redis.call('ZRANGE', view.key, to_text(taken), to_text(taken + page_size - 1))
    for i = 1, #page do members[taken + i] = page[i] end
    view.read_count = taken + page_size
  end
  return members[taken + 1] or false
end

-- Ask for a slot if a task has a limit, and return the task's strings in that case.
local function request_slot(queue, member)
  if not has_limit(queue.state, spec_in(member)) then return false end
  local line_2, line_3 = match(redis.call('GET', queue.keys.task .. id_in(member)) or '', pattern.LINES_2_AND_3)
  local texts = line_3 and texts_in(line_3)
  if texts and fast_limits.request_slot(line_2, texts) then return texts end
  halted = true
  return false
end

local function take_unpartitioned(queue, view)
  local member, priority, clocks = view.head, view.tag_priority, queue.clocks
  if clocks.timed_queue then
    clocks:record_start(view, priority, view.tag)
  else
    clocks:take_turn(priority, view.tag)
    clocks:stamp_unpartitioned(priority)
  end
  add_unpartitioned(queue, view)
  return member, queue
end

-- ── the interface of a candidate (choose.lua) ──

function Candidate.best(queue)
  local view, waiting = queue.next_view or load_next_view(queue), queue.waiting[queue.first_waiting]
  if waiting and not (view and sorts_before(view.turn_score, view.code, waiting.score, waiting.code)) then
    queue.next_view, queue.first_waiting, view = view, queue.first_waiting + 1, waiting
  else
    queue.next_view = false
  end
  if view then
    queue.best_view, queue.band = view, byte(view.head) - 48 -- '0'
    queue.limit_texts = queue.state.limited and request_slot(queue, view.head)
  end
  return view
end

function Candidate.take(queue)
  local view, clocks = queue.best_view, queue.clocks
  if view.plain then return take_unpartitioned(queue, view) end
  local member, taken = view.head, view.taken + 1
  if queue.limit_texts then fast_limits.count_start(queue.limit_texts) end
  if clocks.timed_queue then
    clocks:record_start(view, view.tag_priority, view.tag)
  else
    clocks:take_turn(view.tag_priority, view.tag)
    view.tag_priority, view.running = false, view.running + 1
  end
  view.taken = taken
  if not view.ordered then
    local head = next_member(view, taken + 1)
    view.head = head
    if head and taken < view.room then
      clocks:stamp(view, sub(head, 1, 1))
      add_waiting(queue, view)
    end
  end
  return member, view
end

function Candidate.follow(queue, view, spec, missing_count)
  local member = next_member(view, missing_count or queue.page_size)
  if not member or (spec and spec_in(member) ~= spec) then return end
  -- A run must be in the order of its sort keys, and a head that has started before may not be.
  if view.taken == 1 and strict_score(member) < strict_score(view.members[1]) then return end
  local limit_texts = queue.state.limited and request_slot(queue, member)
  if limit_texts then fast_limits.count_start(limit_texts) end
  view.taken = view.taken + 1
  return member
end

-- ── a claim ──

-- Make a queue with partitions a candidate. Returns nil if it has tasks that are set aside or may have unopened steps.
-- The other arguments are the values of those keys and the time in time_share.lua, or nil if they have not been read.
function fast_turns.begin_claim(queue, clocks_text, aside, fanouts, at_rate_until)
  local keys = queue.keys
  if clocks_text == nil then
    clocks_text, aside, fanouts = unpack(redis.call('MGET', keys.clocks, keys.aside, keys.fanouts))
  end
  if aside or fanouts then return nil end
  partition_state.open(queue, clocks_text, at_rate_until)
  queue.codes, queue.turn, queue.turns_read, queue.next_view = NONE, 1, 0, false
  queue.waiting, queue.first_waiting = NONE, 1
  if queue.plain_live then
    fast_queue.rewind(queue)
    add_unpartitioned(queue, {code = '', plain = true, head = nil, tag_priority = nil, tag = nil, score = nil})
  end
  return setmetatable(queue, Candidate)
end

-- Update the partitions from which a claim has taken tasks. None of them is stamped here, so their order is irrelevant.
function fast_turns.finish_claim(queue)
  for _, view in next, queue.partitions do
    local members, taken = view.members, view.taken
    if taken > 0 then
      for i = 1, taken do remove(queue, 'ZREM', view.key, members[i]) end
      if view.ordered then
        for i = 1, taken do members[i] = format('%d ', strict_score(members[i])) .. members[i] end
        view.running, view.run = taken, taken == 1 and members[1] or concat(members, ' ', 1, taken)
      elseif view.rate then
        partition_rate.count_claim(view, taken, 0)
      end
      fast_partitions.update(queue, view)
    end
  end
end
