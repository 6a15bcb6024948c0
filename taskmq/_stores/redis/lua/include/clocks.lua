-- A queue's clocks, from which its partitions get their fairness tags. Port of _rules/partition_fairness.py.
--
-- clocks:<q>  "field=number," for each field that is not 0. The field <priority> is the clock of
--             that priority, and u<priority> is the tag of its unpartitioned tasks: "0=16777219,u0=33554435,"
--
-- A priority is a digit as a string. The key is read on first use, so a queue without partitions never reads it.
--
-- @export Clocks PRIORITY_STEP

local PRIORITY_STEP = 2 ^ 49 -- the score increment of one priority: score = (9 - priority) * step + seq or tag
local Clocks = {
  IDLE_BLOCK = '--------', -- the blocked_seq of a block that ends when a task enters the partition
  TURN_STEP = 2 ^ 24, -- the tag increment of one turn
  MAX_TIME = 2 ^ 48 -- maintenance reduces a clock that has passed this time, long before it reaches PRIORITY_STEP
}
Clocks.__index = Clocks

-- Return whether a queue has partitions, and is strict or has the setting `share`.
function Clocks.are_used(queue) return queue.flows > 0 and (queue.aging == 0 or queue.share) end

-- Return the priority at which a ready member competes for turns.
function Clocks.priority_of(queue, member) return queue.aging > 0 and '0' or priority_in(member) end

-- Return the tag in a score of the serving order. An earlier version stores none in an aging queue.
function Clocks.tag_in(queue, score)
  if queue.aging > 0 then return score < PRIORITY_STEP and score or 0 end
  return score - floor(score / PRIORITY_STEP) * PRIORITY_STEP
end

-- Return the clocks of a queue. `minimum` is `v` in its state. `changed` is the name of the only field that has
-- changed, true if the text must be rebuilt, or false.
function Clocks.of(name, minimum)
  return setmetatable({name = name, minimum = minimum, text = nil, values = false, changed = false}, Clocks)
end

-- Use the clocks of an earlier call again, with their parsed values if the key is unchanged. `text` is the key's value,
-- or nil if it has not been read.
function Clocks.reuse(clocks, minimum, text, timed_queue)
  if clocks.changed or not text or text ~= clocks.text then
    clocks.text, clocks.values, clocks.changed = text, false, false
  end
  clocks.minimum, clocks.timed_queue = minimum, timed_queue
end

-- Return the clocks of a loaded queue (queue.lua), which `commit` stores.
function Clocks.of_queue(queue)
  queue.clocks = queue.clocks or Clocks.of(queue.name, queue.v)
  queue.clocks.timed_queue = queue.share == 'time' and queue
  return queue.clocks
end

local function read_values(clocks)
  local values = {}
  if clocks.text == nil then clocks.text = redis.call('GET', queue_key('clocks', clocks.name)) end
  for name, number in gmatch(clocks.text or '', '(u?%d)=(%d+)') do values[name] = number + 0 end
  clocks.values = values
  return values
end

function Clocks.get(clocks, field) return (clocks.values or read_values(clocks))[field] or 0 end

function Clocks.set(clocks, field, value)
  local values = clocks.values or read_values(clocks)
  if (values[field] or 0) == value then return end
  local changed = clocks.changed
  clocks.changed = not (values[field] and value > 0 and (not changed or changed == field)) or field
  values[field] = value > 0 and value or nil
end

local function time_of(clocks, priority) return max(clocks:get(priority), clocks.minimum) end

-- Advance a clock by 1, and return its time.
local function tick(clocks, priority)
  local time = (clocks.values or read_values(clocks))[priority] or 0
  time = (time < clocks.minimum and clocks.minimum or time) + 1
  if clocks.changed == priority then clocks.values[priority] = time else clocks:set(priority, time) end
  return time
end

-- Return the tag of a partition that joins the current round at its end.
function Clocks.next_tag(clocks, priority, weight)
  return tick(clocks, priority) + (weight == 1 and Clocks.TURN_STEP or floor(Clocks.TURN_STEP / weight + 0.5))
end

-- ── sharing time ──

-- Compute the tags of a flow whose number of running tasks changes at this priority.
local function update_tags(clocks, flow, added_count, priority)
  local queue = clocks.timed_queue
  if flow.plain then
    flow.running = max(0, flow.running + added_count)
    for level in pairs(flow.durations.accounts) do
      if level ~= priority then time_share.end_credit(flow.durations, level, time_of(clocks, level)) end
      clocks:set('u' .. level, time_share.tag(queue, flow, level, time_of(clocks, level), flow.running))
    end
  elseif flow.tag_priority then
    local level = flow.tag_priority
    flow.tag = time_share.tag(queue, flow, level, time_of(clocks, level), flow.running + added_count)
  end
end

local function stamp_by_time(clocks, flow, priority)
  if not flow.tag_priority then time_share.end_idle_debts(flow) end
  time_share.end_credit(flow.durations, priority, tick(clocks, priority))
  if not flow.plain then flow.tag_priority = priority end
  update_tags(clocks, flow, 0, priority)
end

-- Record and count the start of a flow that had this tag.
function Clocks.record_start(clocks, flow, priority, tag)
  local queue = clocks.timed_queue
  if flow.plain then flow = time_share.unpartitioned(queue) end
  clocks:set(priority, time_share.record_start(queue, flow, priority, tick(clocks, priority), tag))
  update_tags(clocks, flow, 1, priority)
  if not flow.plain then flow.running = flow.running + 1 end
end

-- Record the end of a delivery that `partition.running` still includes.
function Clocks.record_end(clocks, partition, priority, duration, texts)
  local queue = clocks.timed_queue
  local flow = partition.plain and time_share.unpartitioned(queue) or partition
  clocks:set(priority, time_share.record_end(queue, flow, priority, tick(clocks, priority), duration, texts))
  update_tags(clocks, flow, -1, priority)
end

-- Advance the clocks past all tags, and so far past all accounts that these expire.
function Clocks.expire_accounts(clocks)
  for priority in gmatch('0123456789', '.') do
    clocks:set(priority, time_of(clocks, priority) + 2 * time_share.MAX_LEAD)
  end
end

-- ── turns ──

-- Stamp a partition that can start a task of this priority, unless it is already waiting at that priority.
function Clocks.stamp(clocks, partition, priority)
  if partition.tag_priority == priority then return end
  if clocks.timed_queue then return stamp_by_time(clocks, partition, priority) end
  local tag = clocks:next_tag(priority, partition.weight)
  if partition.places or partition.tag_priority then
    local places = {}
    for other_priority, place in pairs(partition.places or NONE) do places[other_priority] = place end
    if partition.tag_priority then places[partition.tag_priority] = partition.tag end
    tag, places[priority] = min(tag, places[priority] or tag), nil
    partition.places = next(places) and places or nil
  end
  partition.tag, partition.tag_priority = tag, priority
end

function Clocks.unpartitioned_tag(clocks, priority) return clocks:get('u' .. priority) end

function Clocks.stamp_unpartitioned(clocks, priority)
  local queue = clocks.timed_queue
  if queue then return stamp_by_time(clocks, time_share.unpartitioned(queue), priority) end
  clocks:set('u' .. priority, clocks:next_tag(priority, 1))
end

-- Advance a clock to the tag of the partition whose turn it is.
function Clocks.take_turn(clocks, priority, tag)
  local values = clocks.values or read_values(clocks)
  if tag <= (values[priority] or 0) then return end
  if clocks.changed == priority then values[priority] = tag else clocks:set(priority, tag) end
end

function Clocks.reset_unpartitioned(clocks)
  for priority = 0, 9 do clocks:set('u' .. priority, 0) end
end

-- Return whether maintenance must reduce a clock.
function Clocks.is_near_end(clocks)
  for priority = 0, 9 do
    if max(clocks:get(int_text(priority)), clocks.minimum) > Clocks.MAX_TIME then return true end
  end
  return false
end

-- Add the clocks to an MSET command if they have changed.
function Clocks.save(clocks, command)
  local field, text, n = clocks.changed, clocks.text, #command
  if not field then return end
  if field == true then
    local fields = {}
    for name, number in pairs(clocks.values) do fields[#fields + 1] = format('%s=%d,', name, number) end
    if fields[2] then table.sort(fields, bytes_precede) end
    text = concat(fields)
  elseif next(clocks.values) == field and not next(clocks.values, field) then
    text = field .. format('=%d,', clocks.values[field])
  else
    local from = find(',' .. text, ',' .. field .. '=', 1, true) + #field
    text = sub(text, 1, from) .. format('%d', clocks.values[field]) .. match(text, ',.*', from)
  end
  clocks.text, clocks.changed = text, false
  command[n + 1] = queue_key('clocks', clocks.name)
  command[n + 2] = text
end
