-- Count: in a cluster, count in the slot of a workflow what has happened to its steps. A note may come twice.
--
-- ARGV   3 workflow, 4 the steps that an earlier call has returned and that were opened since, or ""
--        then the notes, "number:life:kind" (include/steps.lua)
-- reply  "first:last," of the steps to open; the root if it may run, else ""; 1 if the workflow needs a review, else 0

return steps.count_notes(ARGV[3], ARGV[4], ARGV, 5)
