-- Renew leases and mark started tasks.
--
-- ARGV   for each delivery: id, "epoch,lease,started", progress (JSON or "")
-- reply  for each delivery, "" if the lease is lost, else "expiry time,1 if a cancel was requested or else 0"

local ids = {}
for i = 3, #ARGV, 3 do ids[#ids + 1] = ARGV[i] end
load_tasks(ids)
local names, seen = {}, {}
for i = 1, #ids do
  local t = task(ids[i])
  if t and not seen[t.texts.queue] then
    seen[t.texts.queue] = true
    names[#names + 1] = t.texts.queue
  end
end
load_queues(names)

local out = {}
for i = 1, #ids do
  local t = task(ids[i])
  local epoch, lease, started = match(ARGV[3 * i + 1], '^(%d+),(%d+),(%d)$')
  if t and t.state == 'R' and t.epoch == tonumber(epoch) then
    local q = Q[t.texts.queue]
    if started == '1' and not t.started then t.started, t.started_at = true, now end
    set_lease(q, t, now + lease)
    if ARGV[3 * i + 2] ~= '' then t.progress = ARGV[3 * i + 2] end
    out[i] = I(t.lease_until) .. (t.cancel and ',1' or ',0')
  else
    out[i] = ''
  end
end
commit()
return out
