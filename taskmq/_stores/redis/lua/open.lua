-- Open the runnable steps that an earlier call left because there were too many.
--
-- ARGV   3 workflow
-- reply  1 if there may be more

local workflow_id = ARGV[3]

local has_more = steps.open_left(workflow_id)
commit()
return has_more and 1 or 0
