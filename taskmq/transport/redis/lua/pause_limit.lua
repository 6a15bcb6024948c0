-- Pause or resume a limit key.
--
-- ARGV   3 the key, 4 the duration of the pause, "" for a pause without an end, or "resume"
-- reply  1

if ARGV[4] == 'resume' then
  limits.resume(ARGV[3])
else
  limits.pause(ARGV[3], ARGV[4] == '' and limits.UNTIL_RESUMED or now + ARGV[4])
end
commit()
return 1
