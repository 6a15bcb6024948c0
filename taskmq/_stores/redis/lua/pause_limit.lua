-- Pause or resume a limit key.
--
-- ARGV   3 the key, 4 the duration of the pause, "" for a pause without an end, or "resume"
-- reply  1

local limit_key, duration = ARGV[3], ARGV[4]

if duration == 'resume' then
  limits.resume(limit_key)
else
  limits.pause(limit_key, duration == '' and limits.UNTIL_RESUMED or now + duration)
end
commit()
return 1
