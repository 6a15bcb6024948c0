-- Renew leases and mark started tasks.
--
-- ARGV   for each delivery: id, "epoch,lease,started", progress (JSON or "")
-- reply  for each delivery, "" if the lease is lost, else "expiry time,1 if a cancel was requested or else 0"

local ids, lease_texts, progress_texts = {}, {}, {}
for i = 1, (#ARGV - 2) / 3 do
  ids[i], lease_texts[i], progress_texts[i] = ARGV[3 * i], ARGV[3 * i + 1], ARGV[3 * i + 2]
end

load_tasks(ids)
local names, seen = {}, {}
for i = 1, #ids do
  local task = load_task(ids[i])
  if task and not seen[task.texts.queue] then
    seen[task.texts.queue] = true
    names[#names + 1] = task.texts.queue
  end
end
load_queues(names)

local reply = {}
for i = 1, #ids do
  local task = load_task(ids[i])
  local epoch, lease, started = match(lease_texts[i], '^(%d+),(%d+),(%d)$')
  if task and task.state == 'R' and task.epoch == tonumber(epoch) then
    local queue = queues[task.texts.queue]
    if started == '1' and not task.started then task.started, task.started_at = true, now end
    set_lease(queue, task, now + lease)
    if progress_texts[i] ~= '' then task.progress = progress_texts[i] end
    reply[i] = int_text(task.lease_until) .. (task.cancel and ',1' or ',0')
  else
    reply[i] = ''
  end
end
commit()
return reply
