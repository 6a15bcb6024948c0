-- Copy one slice of the customers' records into a queue (include/inheritance.lua).
--
-- ARGV   3 queue, 4 "1" to create the queue if it is missing, 5 the position that the caller has seen, "" to
--        learn it, or "done" if the caller has found no records; then the records that follow this position
-- reply  the position now, which is "done" for a missing queue

local queue_name, creates_queue, seen_position = ARGV[3], ARGV[4] == '1', ARGV[5]

local queue = load_queue(queue_name)
if queue.number and not creates_queue then return inheritance.DONE end
local position = inheritance.position(queue)
if seen_position == inheritance.DONE or not position then
  position = seen_position == inheritance.DONE and seen_position or int_text(now) .. ' '
  inheritance.store_position(queue, position)
elseif position == seen_position then
  position = inheritance.copy(queue, position, arguments_from(ARGV, 6))
end
commit()
return position
