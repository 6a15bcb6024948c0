-- Open the runnable steps that an earlier call left because there were too many.
--
-- ARGV   3 workflow
-- reply  1 if there may be more

local more = steps.open_left(ARGV[3])
commit()
return more and 1 or 0
