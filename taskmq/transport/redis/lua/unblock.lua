-- Release steps or the root, regardless of the workflow's counts. In a cluster, the caller opens the steps.
--
-- ARGV   3 workflow, then any number of: the first step of a stage that no longer waits; "first:last" of steps that
--        have no dependencies and were stored as WAITING; "root"
-- reply  1

steps.unblock(ARGV[3], ARGV, 4)
commit()
return 1
