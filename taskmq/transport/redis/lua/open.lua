-- Open the runnable steps that an earlier call left because there were too many.
--
-- ARGV   3 workflow
-- reply  1 if there may be more

local has_more = steps.open_left(ARGV[3])
commit()
return has_more and 1 or 0
