-- Release steps or the root, regardless of the workflow's counts. In a cluster, the caller opens the steps.
--
-- ARGV   3 workflow, then any number of: the first step of a stage that no longer waits; "first:last" of steps that
--        have no dependencies and were stored as WAITING; "root"
-- reply  1

local workflow_id, first_item = ARGV[3], 4

steps.unblock(workflow_id, ARGV, first_item)
commit()
return 1
