-- Change the settings of queues.
--
-- ARGV   3 the mode: "seed" sets only queues that were never configured, "overwrite" sets all, "pause", "resume",
--        or "change", which sets one queue if its settings are still as the caller read them.
--        Then each queue's name and conf (format.lua; "" for "pause" and "resume"), and for "change" also the
--        conf that the caller read
-- reply  each queue's previous conf, or "" if it had none. For "change", {"1"}, or {"0"} if nothing was changed

-- Recompute the scores of a ready list for the queue's order. Only the timestamps of each record are kept.
local function rescore(q, z)
  local members = redis.call('ZRANGE', z.key, 0, -1)
  for from = 1, #members, 1000 do
    local upto, keys = min(from + 999, #members), {}
    if q.aging > 0 then
      for i = from, upto do keys[#keys + 1] = H .. 't:' .. id_in(members[i]) end
    end
    local records = keys[1] and redis.call('MGET', unpack(keys)) or NONE
    for i = from, upto do
      local m, line_2 = members[i], match(records[i - from + 1] or '', pattern.LINES_2_AND_3)
      local numbers = line_2 and numbers_in(line_2) or {created_at = now}
      zadd(z, m, score(q, {priority = tonumber(priority_in(m)), seq = seq_in(m), numbers = numbers}))
    end
  end
  z.read_all = true -- all members are now among this call's changes
end

-- Read all partitions of a queue into its `partition_of`.
local function load_all_partitions(q)
  cache_partitions(q)
  local texts, turns = redis.call('HGETALL', K('flows', q.name)), sets_of_specs(q, 'turns')
  for i = 1, #texts, 2 do
    q.read_texts[texts[i]] = texts[i + 1]
    get_partition(q, texts[i])
  end
  for i = 1, #turns do
    for _, m in ipairs(redis.call('ZRANGE', turns[i].key, 0, -1)) do
      local name = code_in_turn(q.aging > 0, m)
      q.read_texts[name] = q.read_texts[name] or false
      get_partition(q, name)
    end
  end
end

local function reorder_partition(q, f)
  local head = f.ordered and f.live and zfirst(f.line)
  rescore(q, f.line)
  local displaced = head and head ~= zfirst(f.line) and task(id_in(head))
  if displaced then limits.missed(q, displaced) end
  if f.parked then
    local heads = zset(K2('heads', q.name, f.code))
    rescore(q, heads)
    f.parked, f.parked_score = zfirst(heads)
  end
  local running = f.run
  f.run, f.running = NONE, f.running - #running
  for i = 1, #running do
    local t = task(id_in(running[i][2]))
    run_add(f, t and score(q, t) or running[i][1], running[i][2])
  end
  local j = q.j
  f.tag = 0
  update_eligibility(q, f)
  q.j, f.tag = j, 0 -- all partitions restart with the same tag
end

-- Sort all tasks by the new order, and reset the turns of partitions. Port of memory/records.py. This is one call for a
-- queue of any length, because no script could read a queue with scores from both orders.
local function reorder(q, aging)
  load_all_partitions(q)
  q.aging, q.plain.tag, q.dirty = aging, 0, true
  for _, line in ipairs(sets_of_specs(q, 'line')) do rescore(q, line) end
  for _, f in pairs(q.partition_of) do
    if f.exists then reorder_partition(q, f) end
  end
  if q.limited then limits.reorder(q) end
  release_missed_slots(q)
end

-- @body

local out = {}
if ARGV[3] == 'change' and (queue(ARGV[4]).conf or '') ~= ARGV[6] then return {'0'} end
for i = 4, ARGV[3] == 'change' and 5 or #ARGV, 2 do
  local q = queue(ARGV[i])
  local old, conf = q.conf or '', ARGV[i + 1]
  local set_before = match(old, pattern.CONFIGURED) ~= nil
  if ARGV[3] == 'pause' or ARGV[3] == 'resume' then
    conf = as_text.paused(old, ARGV[3] == 'pause')
  elseif ARGV[3] == 'seed' and set_before then
    conf = nil
  else
    local new = settings_of(conf)
    if new.rate ~= q.rate or new.token_cost ~= q.token_cost or new.burst ~= q.burst or new.is_window ~= q.is_window then
      take_service(q, redis.call('GET', K('served', q.name)))
      q.level, q.level_at, q.service_changed = nil, nil, true -- a new rate starts with a full bucket
    end
    if new.aging ~= q.aging then reorder(q, new.aging) end
  end
  if conf then write('SET', K('conf', q.name), conf) end
  wake(q.name, math.huge) -- wake all waiters
  out[#out + 1] = set_before and old or ''
end
commit()
return ARGV[3] == 'change' and {'1'} or out
