-- Copying the settings of customers into a new queue. values/customer_settings.py has the rules, and
-- sql/operations/customer_settings.py is the reference.
--
-- customers      ZSET of "code\0paused;weight;max_running;rate", all with the score 0. A setting is "" unless it is
--                set, and "0" for no maximum or no rate. A sliding budget, or "0", is a second member,
--                "code\1\0budget". In a cluster, the key has its own slot
-- fixedbudgets   HASH code → a budget with a fixed period, in the same slot. It counts while that member has "0"
-- inherited:<q>  "done", or "time code" with the start of the copy and its last member up to the \0. It counts only
--                while served:<q> exists, because release 1.5 deletes a queue without this key
--
-- @export inheritance

local inheritance = {DONE = 'done', RECORD = '^([^%z]*)%z(%d?);(%d*);(%d*);([%d,]*)$'}

local SLICE = 100

-- Return the position of a queue's copy, or false if it has not begun.
function inheritance.position(queue)
  local values = redis.call('MGET', queue_key('served', queue.name), queue_key('inherited', queue.name))
  return not queue.number and values[1] and values[2]
end

function inheritance.store_position(queue, position)
  if not queue.served then take_service(queue, redis.call('GET', queue_key('served', queue.name))) end
  queue.service_changed, queue.has_position = true, true
  write('SET', queue_key('inherited', queue.name), position)
end

-- Prepare a queue that this call creates. Without records, it has nothing to copy.
function inheritance.begin(queue)
  if queue.has_position then return end
  if slot_name or redis.call('EXISTS', key_prefix .. 'customers') == 1 then
    write('DEL', queue_key('inherited', queue.name))
  else
    inheritance.store_position(queue, inheritance.DONE)
  end
end

local function apply_record(queue, code, record)
  local _, paused, weight, max_running, rate = match(record, inheritance.RECORD)
  local budget = match(record, '\1%z(.*)')
  if budget == '0' and not slot_name then budget = redis.call('HGET', key_prefix .. 'fixedbudgets', code) or budget end
  local partition = partition_or_new(queue, code)
  local overridden = partition.declared or NONE
  partition_settings.override(queue, partition, not overridden.weight and tonumber(weight or ''),
    not overridden.max_running and tonumber(max_running or ''),
    not overridden.rate and rate ~= '' and (rate == '0' and '' or rate),
    not overridden.budget and budget)
  partition.paused = partition.paused or paused == '1'
  limits.recheck_fronts(queue, partition)
  touch(queue, partition)
  update_eligibility(queue, partition)
end

-- Copy the records that follow `position` into a queue, and return the new position.
function inheritance.copy(queue, position, records)
  local codes = {}
  for i = 1, #records do codes[i] = match(records[i], '^[^%z\1]*') end
  if records[1] then
    promote(queue)
    load_partitions(queue, codes)
    for i = 1, #records do apply_record(queue, codes[i], records[i]) end
    customers.lend_heads(queue)
    release_missed_slots(queue)
  end
  position = #records < SLICE and inheritance.DONE or match(position, '^%d+ ') .. match(records[SLICE], '^[^%z]*')
  inheritance.store_position(queue, position)
  return position
end

-- Copy one slice into each of a claim's queues that lacks records, and return the names of the other queues. In a
-- cluster, only the caller can read the records, so the reply asks it to do so.
function inheritance.without_inheriting(names)
  local other_names = {nil}
  for i = 1, #names do
    local queue, is_inheriting = queues[names[i]], false
    if not (queue.has_inherited or queue.is_missing) then
      local position = inheritance.position(queue) or int_text(now) .. ' '
      if slot_name then
        begun, is_inheriting = 2, true
      else
        local first = '(' .. match(position, ' (.*)') .. '\1'
        local records = redis.call('ZRANGEBYLEX', key_prefix .. 'customers', first, '+', 'LIMIT', '0', int_text(SLICE))
        inheritance.copy(queue, position, records)
        is_inheriting = records[1] ~= nil
      end
    end
    if not is_inheriting then other_names[#other_names + 1] = names[i] end
  end
  return other_names
end
