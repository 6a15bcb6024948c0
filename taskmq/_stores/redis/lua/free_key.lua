-- Release the key of a finished task, if that task still holds it and keep_keys.lua has not marked it.
--
-- ARGV   3 the id
-- reply  {1}

local task = load_task(ARGV[3])

if task and match(task.state, '[SFCE]') and not task_key.is_kept(task) then
  task_key.free(task)
  change(task)
end
commit()
return {1}
