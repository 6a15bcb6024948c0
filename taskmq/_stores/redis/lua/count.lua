-- In a cluster, count the events of a workflow's steps in the workflow's slot. A note may arrive twice.
--
-- ARGV   3 workflow, 4 the steps that an earlier call returned and that have been opened since, or ""
--        then the notes, "number:life:kind" (include/steps.lua)
-- reply  "first:last," of the steps to open; the root if it may run, else ""; 1 if the workflow needs a review, else 0

local workflow_id, opened_steps, first_note = ARGV[3], ARGV[4], 5

return steps.count_notes(workflow_id, opened_steps, ARGV, first_note)
