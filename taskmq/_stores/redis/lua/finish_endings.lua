-- Remove pending endings, and give their records the normal deletion time (_stores/values/endings.py).
--
-- ARGV   3 the kind, then the members (include/ending.lua)
-- reply  the number of members that were handled. It is smaller if the records are large; the caller sends the rest
--        again.

local kind, members = ARGV[3], arguments_from(ARGV, 4)

local ids = {}
for i = 1, #members do ids[i] = match(members[i], '^[^:]*') end
ids = load_batch(ids)
for i = 1, #ids do
  local member, task = members[i], load_task(ids[i])
  zrem(zset(endings.key(kind, match(member, '^[^:]*:%d+:(.*)$'))), member)
  if task and not task.deleted and match(task.state, '[SFCE]') then
    local queue = load_queue(task.texts.queue)
    local done = queue_set(queue, 'done')
    if tonumber(redis.call('ZSCORE', done.key, task.id) or 0) == endings.KEPT then
      local delete_at = endings.deletion_time(task)
      if delete_at <= now and not endings.is_job_record(queue, task) then
        endings.end_retention(queue, task)
      else
        zadd(done, task.id, delete_at)
      end
    end
  end
end
commit()
return #ids
