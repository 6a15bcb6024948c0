-- The fast path: derive a task's next record from its current one by string operations (format.lua).

do

-- Return a waiting task's record after its claim, and its lease member, priority and spec. Returns nil if the task is
-- not plain. `worker` is the rest of line 1 after the claim.
function as_text.started(id, record, lease_until, claim, worker)
  if not record then return nil end
  local counters, priority, seq, spec, behind = ',1,0,', match(record, pattern.PLAIN_NEW)
  if not priority then
    local epoch, attempts
    priority, seq, spec, epoch, attempts, behind = match(record, pattern.PLAIN_WAITING)
    if not priority then return nil end
    counters = ',' .. idle.one_more(epoch) .. ',' .. attempts .. ','
  end
  return 'R' .. priority .. seq .. spec .. counters .. lease_until .. ',' .. claim .. worker .. sub(record, behind),
    claim .. ':' .. seq .. priority .. spec .. id, priority, spec
end

-- A cache, because these rarely change: for a task that finishes at till_at with retention till_of, its deletion time
-- as a string, and both times as they appear in the record.
local till_at, till_of, until_us, end_times

-- Parts of the previous record and their parsed values. Consecutive records usually share them, and comparing takes a
-- fraction of the time of matching a pattern. (A plain `find` is faster still, but scans the whole body when it fails.)
local before_claim, had, attempts, counters, behind_claim, flags, started_at, worker
local lines_3_to_5, lines_3_and_4, line_3, texts

-- Return a running task's record after its success, and its lease member, spec, deletion time and string fields.
-- Returns nil if the success affects more than the task's lease, partition and limit.
function as_text.succeeded(id, record, epoch, ago, result)
  local priority, seq, spec = match(record, pattern.PLACE_OF_RUNNING)
  local at = priority and before_claim and 35 + #before_claim -- the offset after the 22-byte claim; 12 bytes come first
  if not at or sub(record, 13, at - 23) ~= before_claim or sub(record, at, at + #behind_claim - 1) ~= behind_claim then
    before_claim, had, attempts, behind_claim, flags, started_at, worker = match(record, pattern.RUNNING)
    if not before_claim then return nil end
    at, counters = 35 + #before_claim, ',' .. had .. ',' .. idle.one_more(attempts) .. ',,'
  end
  local claim, line_2, retention = sub(record, at - 22, at - 1), match(record, pattern.PLAIN_LINE_2, at + #behind_claim)
  if had ~= epoch or not line_2 or retention == '0' then return nil end
  at = at + #behind_claim + #line_2
  if not lines_3_to_5 or sub(record, at, at + #lines_3_to_5 - 1) ~= lines_3_to_5 then
    lines_3_to_5, lines_3_and_4, line_3 = match(record, pattern.LINES_3_TO_5, at)
    if not line_3 then return nil end
    texts = texts_in(line_3)
  end
  if till_at ~= now or till_of ~= retention then
    till_at, till_of, until_us = now, retention, I(now + (tonumber(retention) or DAY))
    end_times = 'f' .. I(now) .. 'z' .. until_us
  end
  return 'S' .. priority .. seq .. spec .. counters .. claim .. flags .. (ago == '' and started_at or I(now - ago))
    .. worker .. line_2 .. end_times .. lines_3_and_4 .. (result and '"result":' .. result or '')
    .. sub(record, at + #lines_3_to_5 - 1), claim .. ':' .. seq .. priority .. spec .. id, spec, until_us, texts
end

end
