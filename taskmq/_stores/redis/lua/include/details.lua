-- The state of a partition that does not fit into its string in flows:<q>, whose format earlier versions parse.
--
-- details:<q>  HASH code → fields, each preceded by a tab and its letter. The unpartitioned tasks have the code "".
--                p  "priority tag": an entry of `places` (_rules/partition_fairness.py)
--                g  a ready member: an entry of `granted`, in order (granted_tasks.lua)
--                d  "last_duration measured_at": its `durations` (time_share.lua)
--                k  "amount name": an entry of `durations.instalments`, in order
--                a  "priority account": an entry of `durations.accounts`
--                r  its `rate`; R  the rate that its tasks have declared, or "", while an operator has set `rate`
--                u  "booked parking_booked": its `rate_usage` (partition_rate.lua)
--                n  the `rationed_until` of `rate_usage`
--                f  "until seqs": the `deferred_until` of `rate_usage`, and its `deferred` seqs, each with a comma
--                w  "size,period starts,last": one of the windows of `rate_usage`
--                c  it `keeps_usage` (partition_budget.lua)
--                q  "0 running": the number of running unpartitioned tasks; t  the queue's `at_rate_until`. Both
--                   exist only for the code "", in a queue that shares time
--
-- A leading 0 in a partition's tag (format.lua) says that it has details. An earlier version drops that mark when it
-- changes the partition, which then continues without them unless an operator has configured it.
--
-- @export details

local details = {}

-- Read the details of a partition into its table. `text` is their stored value, if that has been read.
function details.load(queue, partition, text)
  if text == nil then text = redis.call('HGET', queue_key('details', queue.name), partition.code) end
  text = text or ''
  partition.stored_details = text
  if text == '' then return end
  local duration, measured_at, priority, account = match(text, '^\td(%d+) (%d+)\ta(%d) (%d+)$') -- the usual case
  if account then
    local accounts = {[priority] = account + 0}
    partition.durations =
      {last_duration = duration + 0, measured_at = measured_at + 0, instalments = {}, accounts = accounts}
    return
  end
  for letter, first, second in gmatch(text, '\t(.)([^\t ]*) ?([^\t]*)') do
    if letter == 'p' then
      partition.places = partition.places or {}
      partition.places[first] = second + 0
    elseif letter == 'g' then
      partition.granted = partition.granted or {}
      partition.granted[#partition.granted + 1] = first
    elseif letter == 'd' then
      partition.durations = {last_duration = first + 0, measured_at = second + 0, instalments = {}, accounts = {}}
    elseif letter == 'a' then
      partition.durations.accounts[first] = second + 0
    elseif letter == 'k' then
      table.insert(partition.durations.instalments, {name = second, amount = first + 0})
    elseif letter == 'r' then
      partition.rate = first
    elseif letter == 'R' and partition.declared then
      partition.declared.rate = first
    elseif letter == 'u' then
      partition.rate_usage = {running = 0, booked = first + 0, parking_booked = second + 0, windows = {}}
    elseif letter == 'n' then
      partition.rate_usage.rationed_until = first + 0
    elseif letter == 'f' then
      partition.rate_usage.deferred_until, partition.rate_usage.deferred = first + 0, second
    elseif letter == 'w' then
      local size, period = match(first, '(%d+),(%d+)')
      local starts, last = match(second, '(%d+),(%d+)')
      partition.rate_usage.windows[first] = {size = size + 0, period = period + 0, starts = starts + 0, last = last + 0}
    elseif letter == 'c' then
      partition.keeps_usage = true
    elseif letter == 'q' then
      partition.running = second + 0
    elseif letter == 't' then
      partition.at_rate_until = first + 0
    end
  end
end

-- Return the `at_rate_until` in the stored details of the unpartitioned tasks, or 0.
function details.at_rate_until(text) return tonumber(match(text or '', '\tt(%d+)')) or 0 end

-- Return a partition with its details. Those of the unpartitioned tasks are read on first use.
function details.of(queue, partition)
  if partition.plain and not partition.stored_details then details.load(queue, partition) end
  return partition
end

function details.text(partition)
  local text, durations, rate_usage = '', partition.durations, partition.rate_usage
  for priority = 0, partition.places and 9 or -1 do
    local tag = partition.places[small_integers[priority]]
    if tag then text = text .. format('\tp%d %d', priority, tag) end
  end
  if partition.granted then text = text .. '\tg' .. concat(partition.granted, '\tg') end
  if durations then
    text = text .. format('\td%d %d', durations.last_duration, durations.measured_at)
    for priority, account in next, durations.accounts do text = text .. '\ta' .. priority .. format(' %d', account) end
    for i = 1, #durations.instalments do
      text = text .. format('\tk%d ', durations.instalments[i].amount) .. durations.instalments[i].name
    end
  end
  if partition.rate then text = text .. '\tr' .. partition.rate end
  if partition.declared and partition.declared.rate then text = text .. '\tR' .. partition.declared.rate end
  if rate_usage then
    text = text .. format('\tu%d %d', rate_usage.booked, rate_usage.parking_booked)
    if rate_usage.rationed_until then text = text .. format('\tn%d', rate_usage.rationed_until) end
    if rate_usage.deferred then text = text .. format('\tf%d ', rate_usage.deferred_until) .. rate_usage.deferred end
    for name, window in next, rate_usage.windows do
      text = text .. '\tw' .. name .. format(' %d,%d', window.starts, window.last)
    end
  end
  if partition.keeps_usage then text = text .. '\tc' end
  if partition.plain and partition.running then text = text .. format('\tq0 %d', partition.running) end
  if partition.at_rate_until then text = text .. format('\tt%d', partition.at_rate_until) end
  return text
end

-- Write the details of a partition if they have changed. Returns whether it has any.
function details.save(queue, partition)
  if not (partition.stored_details or partition.places or partition.granted or partition.durations or partition.rate
    or partition.declared or partition.keeps_usage)
  then
    return false
  end
  local text = details.text(partition)
  if text ~= (partition.stored_details or '') then
    local key = queue_key('details', queue.name)
    if text == '' then write('HDEL', key, partition.code) else write('HSET', key, partition.code, text) end
    partition.stored_details = text
  end
  return text ~= ''
end
