-- Make a delayed task due now. Port of memory/checkpoints.py.
--
-- ARGV   3 id
-- reply  1, or 0 if the task was not delayed

-- @body

local t = task(ARGV[3])
if not t or match(t.state, '[SFCE]') or not requeue.delayed(t) then return 0 end
commit()
return 1
