-- The last step of every writing script: turn the changes in all tables into commands, whose replies are not used.
--
-- wake:<q>  LIST of at most WAKES tokens. Each wakes one worker that waits for the queue (BLPOP)
-- waiting   exists while a worker waits for this queue; only in a cluster, where the wake lists have their own slot

local commit, collect, in_pieces, to_wake, sets
do

local WAKES = 32

-- Return how many tokens to push for n new tasks, limited by the room in the queue's list. In a cluster, return 0 and
-- set `woken`, because the caller pushes them.
function to_wake(name, n)
  if n == 0 then return 0 end
  if not home then return min(n, WAKES - redis.call('LLEN', K('wake', name))) end
  if redis.call('EXISTS', K('waiting', home)) == 1 then woken = min(n, WAKES) end
  return 0
end

local function wake_waiters()
  for name, n in pairs(wakes) do
    n = to_wake(name, n)
    if n > 0 then
      local tokens = {}
      for i = 1, n do tokens[i] = '1' end
      write('RPUSH', K('wake', name), unpack(tokens))
    end
  end
end

-- Buffer a command, split into several if it has too many arguments. The first `fixed` words begin each command.
function in_pieces(words, fixed)
  local n = #words
  if n == fixed then return end
  if n <= 4000 then
    W[#W + 1] = words
    return
  end
  for from = fixed + 1, n, 4000 do
    local piece, upto = {words[1], fixed == 2 and words[2] or nil}, min(from + 3999, n)
    for i = from, upto do piece[#piece + 1] = words[i] end
    W[#W + 1] = piece
  end
end

local function commit_queue(q)
  sync(q)
  if q.ranked or changes.tick then changes.record_change(q.name, write) end
  if q.number then
    if home then begun = 1 else write('ZADD', P .. 'queues', I(q.number), q.name) end
  end
  if q.dirty then
    local plain = q.plain
    sets[#sets + 1] = K('state', q.name)
    sets[#sets + 1] = as_text.state(q.v, q.j, plain.tag, plain.live, q.flows, q.limited, q.live, q.due, q.specs)
  end
  if q.service_changed then
    sets[#sets + 1], sets[#sets + 2] = K('served', q.name), as_text.service(q.served, q.level, q.level_at)
  end
  for field, by in pairs(q.counts) do
    if by ~= 0 then write('HINCRBY', K('counts', q.name), field, I(by)) end
  end
  if q.texts then
    local texts, gone = {'HSET', K('flows', q.name)}, {'HDEL', K('flows', q.name)}
    for name, text in pairs(q.texts) do
      if text then
        texts[#texts + 1], texts[#texts + 2] = name, text
      else
        gone[#gone + 1] = name
      end
    end
    in_pieces(gone, 2)
    in_pieces(texts, 2)
  end
end

local function commit_limits()
  for key, k in pairs(L) do
    if k.dirty then
      local text, rated = limits.texts(k)
      if rated then
        write('SET', H .. 'rated:' .. key, rated)
        if k.kept_until > now then write('ZADD', H .. 'booked', I(k.kept_until), key) end
      elseif k.rated then
        write('DEL', H .. 'rated:' .. key)
      end
      if k.running == 0 and not next(k.lines) then
        if k.stored then
          write('DEL', H .. 'limit:' .. key)
          write('ZREM', H .. 'limits', key)
        end
      else
        write('SET', H .. 'limit:' .. key, text)
        if not k.stored then write('ZADD', H .. 'limits', '0', key) end
      end
    end
  end
end

-- sets: one MSET for all string keys. Records that were built without a table are added to it directly.
resets[#resets + 1] = function() sets = {'MSET'} end

-- Call zadd or zrem for each of a task's entries in the tag index.
local function change_tags(t, add_or_remove)
  local entries = as_text.tag_entries(t.id, t.texts.tags)
  for i = 1, #entries do add_or_remove(zset(H .. 'tagged'), entries[i], 0) end
end

local function commit_tasks()
  local gone = {'DEL'}
  for i = 1, #changed do
    local t = changed[i]
    if t.replaces then change_tags(t.replaces, zrem) end
    if t.texts.tags and (t.deleted or t.new or t.arrived) then change_tags(t, t.deleted and zrem or zadd) end
    if t.deleted then
      gone[#gone + 1], gone[#gone + 2] = H .. 't:' .. t.id, H .. 'log:' .. t.id
      gone[#gone + 1] = H .. 'values:' .. t.id
    else
      sets[#sets + 1], sets[#sets + 2] = H .. 't:' .. t.id, record(t)
      if t.logged then write('SET', H .. 'log:' .. t.id, t.log) end
    end
  end
  if seq and seq > tonumber(seq0) then sets[#sets + 1], sets[#sets + 2] = H .. 'seq', as_text.seq(seq0, seq) end
  if sets.store_staged then sets.store_staged() end -- set by publish_staged.lua
  in_pieces(sets, 1)
  in_pieces(gone, 1)
end

-- Turn all changes so far into commands.
function collect()
  wake_waiters()
  for i = 1, #QN do commit_queue(QN[i]) end
  commit_limits()
  commit_tasks()
  for key, z in pairs(Z) do
    if z.dirty then
      local gone, come = {'ZREM', key}, {'ZADD', key}
      for m in pairs(z.removed) do gone[#gone + 1] = m end
      local last, text
      for m, s in pairs(z.added) do
        if s ~= last then last, text = s, I(s) end
        come[#come + 1], come[#come + 2] = text, m
      end
      in_pieces(gone, 2)
      in_pieces(come, 2)
    end
  end
end

function commit()
  if steps.ended[1] then steps.count_ends() end
  collect()
  send()
end

end
