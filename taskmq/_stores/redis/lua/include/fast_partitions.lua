-- The fast path: the rules of partitions.lua, for the partitions of fast_partition_state.lua.
--
-- @export fast_partitions strict_score

local fast_partitions = {}

local add, read_head = partition_state.add, partition_state.read_head
local partition_rate, IDLE_BLOCK = limits.partition_rate, Clocks.IDLE_BLOCK

-- Return the score of a ready member in a strict queue.
local function strict_score(member) return priority_score(member) + decode_eight(member, 2) end

-- ── eligibility ──

local function begin_idle_block(queue, partition, until_us)
  partition.blocked_until, partition.blocked_seq, partition.is_block_changed = until_us, IDLE_BLOCK, true
  if not queue.due or until_us < queue.due then queue.due = until_us end
end

local function end_idle_block(partition)
  if partition.blocked_seq ~= IDLE_BLOCK then return end
  partition.blocked_until, partition.blocked_seq = false, false
  partition.is_block_changed, partition.is_changed = true, true
end

-- Block a partition that has ready tasks and no token.
local function enforce_rate(queue, partition)
  partition_rate.adapt(partition)
  if not partition.head then return end_idle_block(partition) end
  local opens_at = not partition.blocked_until and partition_rate.opens_at(partition)
  if opens_at then begin_idle_block(queue, partition, opens_at) end
end

-- Delete an empty partition, unless its past starts or its debt still count.
local function delete_or_keep(queue, partition)
  if partition.stored_details or partition.places or partition.durations or partition.rate then
    local kept_until = partition_rate.kept_until(partition)
    if kept_until > now then return begin_idle_block(queue, partition, kept_until) end
    partition_state.clear_details(partition)
  end
  partition.exists, partition.tag, partition.weight, partition.max_running = false, 0, 1, false
  queue.flows = queue.flows - 1
end

-- After a change to a partition, update whether it is in the serving order. Port of update_eligibility.
local function update(queue, partition)
  local head, running = partition.head, partition.running
  partition.is_changed = true
  if not partition.tag then partition_state.read_tag(partition) end
  if partition.rate then enforce_rate(queue, partition) end
  if head and not partition.blocked_until
    and (running == 0 or not partition.ordered and running < (partition.max_running or running + 1))
  then
    if not (partition.has_token or partition.tag_priority) then
      queue.wakes, partition.has_token = queue.wakes + 1, true
    end
    return queue.clocks:stamp(partition, sub(head, 1, 1))
  end
  partition.tag_priority = false
  if not (head or running > 0 or partition.blocked_until or partition.declared or partition.aside > 0) then
    delete_or_keep(queue, partition)
  end
end

-- ── weight, max_running and rate ──

-- Return the settings that a task with this line 2 and these strings declares, or NONE.
function fast_partitions.settings_in(line_2, texts)
  if not (texts.partition_rate or line_2 ~= '' and match(line_2, pattern.SETTINGS_OF_PARTITION)) then return NONE end
  local weight, max_running = match(line_2, pattern.WEIGHT), match(line_2, pattern.MAX_RUNNING)
  return {
    weight = weight and to_number(weight), max_running = max_running and to_number(max_running),
    rate = texts.partition_rate
  }
end

local function declare_setting(partition, name, value)
  local overridden_value = partition.declared and partition.declared[name]
  if value == (overridden_value or partition[name]) then return true end
  if overridden_value then return nil end
  partition[name], partition.is_changed = value, true
  if partition.blocked_seq then end_idle_block(partition) end
  return true
end

-- Record a task's settings, which the queue's plan replaces. Returns nil if that changes a setting that an operator has
-- overridden. Port of partition_settings.declare.
local function declare(queue, partition, settings)
  local plan = partition.ordered and NONE or queue.plan
  local max_running, rate = plan.max_running or settings.max_running, plan.rate or settings.rate
  return (not settings.weight or declare_setting(partition, 'weight', settings.weight))
    and (not max_running or declare_setting(partition, 'max_running', max_running))
    and (not rate or declare_setting(partition, 'rate', rate))
end

-- ── tasks ──

-- Add a task to a partition's ready list, and create the partition if necessary. Returns nil if the general path is
-- needed. `lent_score` is the score of a lent task, which may be older than the head.
function fast_partitions.enter(queue, partition, member, score_text, line_2, texts, settings, lent_score)
  local is_new, head = not partition.exists, partition.head
  if is_new then
    partition.exists, queue.flows = true, queue.flows + 1
  elseif partition.blocked_seq then
    end_idle_block(partition)
  end
  local has_settings = settings ~= NONE or (is_new and queue.plan ~= NONE)
  if has_settings and not declare(queue, partition, settings) then return nil end
  local may_be_parked = texts.limit and not (head or partition.ordered or partition.rate)
  if may_be_parked and not fast_limits.has_room(line_2, texts) then return nil end
  add(queue, 'ZADD', partition.key, score_text, member)
  if head == false or head and (byte(member) > byte(head) or lent_score and lent_score < strict_score(head)) then
    if head and partition.ordered then return nil end
    partition.head, partition.has_token = member, not partition.ordered
    update(queue, partition)
  elseif partition.is_changed or partition.rate or (partition.max_running and not partition.stored) then
    update(queue, partition)
  end
  return true
end

-- Free the slot of a running task that has succeeded. Returns nil unless it is the first of its partition's run.
function fast_partitions.end_task(queue, partition, member)
  partition.running = partition.running - 1
  if partition.ordered then
    local first_member, next_offset = match(partition.run, pattern.FIRST_OF_RUN)
    if first_member ~= member then return nil end
    partition.run = sub(partition.run, next_offset)
    if partition.running == 0 then partition.head = read_head(partition.key) end
  end
  update(queue, partition)
  return true
end

fast_partitions.update, fast_partitions.declare = update, declare
