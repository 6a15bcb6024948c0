-- Unblock: let steps run, or the root, whatever the workflow's counts say. In a cluster the caller opens the steps.
--
-- ARGV   3 workflow, then any number of: the first step of a stage that no longer waits; "first:last" of steps that
--        wait for nothing and were stored as WAITING; "root"
-- reply  1

steps.unblock(ARGV[3], ARGV, 4)
commit()
return 1
