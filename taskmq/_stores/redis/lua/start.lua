-- Atomically store a workflow's steps and its new stages.
--
-- ARGV   3 workflow, 4 the time of its next check, 5 queue and 6 key of its root or "", 7 the root's content digests,
--        "@", and its customer if the digests omit it
--        8 the number of stages, then for each: first, last, size, waits, opens (include/steps.lua), and root or ""
--        then the arguments of enqueue.lua from its 3rd on
-- reply  that of enqueue.lua. If the key is taken, the id of its holder, and nothing is stored

local workflow_id, next_check_at, root_queue, root_key = ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local root_digests, stage_count = ARGV[7], ARGV[8]
local first_stage = 9
local first_enqueue_argument = first_stage + 6 * stage_count

if root_key ~= '' then
  local holder, digest = task_key.holder(task_key.name(root_queue, root_key))
  if holder and sub(holder, 1, 26) ~= workflow_id then
    local digests, customer = match(root_digests, '^([^@]*)@(.*)$')
    if not task_key.alike(digests, digest) or (customer ~= '' and task_key.has_other_customer(holder, customer)) then
      return {'!key', workflow_id .. '000000', holder}
    end
    return {holder}
  end
end
-- These writes are sent with those of enqueue.lua, and not at all if it rejects the batch.
local waits = shared_prefix .. 'waits:' .. workflow_id
for i = first_stage, first_enqueue_argument - 1, 6 do
  local first, last, size, wait_count, opened_stages, root = unpack(ARGV, i, i + 5)
  if not redis.call('HGET', waits, first) then
    write('HSET', waits, 's' .. first, size)
    write('HSET', waits, first, wait_count)
    if first == '0' then
      write('HSET', waits, 'root', root)
      write('ZADD', shared_prefix .. 'looks', next_check_at, workflow_id)
    else
      write('ZADD', shared_prefix .. 'stages:' .. workflow_id, last, first .. ':' .. last .. ':' .. opened_stages)
    end
  end
end
return run.enqueue(script_arguments(ARGV, first_enqueue_argument))
