-- The fast path: derive a task's next record from its current one by string operations (format.lua).

-- Return a waiting task's record after its claim, and its lease member, priority and spec. Returns nil if the task is
-- not plain. `worker` is the rest of line 1 after the claim.
function as_text.started(id, record, lease_until, claim, worker)
  if not record then return nil end
  local counters, priority, seq, spec, line_1_end = ',1,0,', match(record, pattern.PLAIN_NEW)
  if not priority then
    local epoch, attempts
    priority, seq, spec, epoch, attempts, line_1_end = match(record, pattern.PLAIN_WAITING)
    if not priority then return nil end
    counters = ',' .. incremented_text(epoch) .. ',' .. attempts .. ','
  end
  return 'R' .. priority .. seq .. spec .. counters .. lease_until .. ',' .. claim .. worker .. sub(record, line_1_end),
    claim .. ':' .. seq .. priority .. spec .. id, priority, spec
end

-- The deletion time of the tasks that finish now with this retention, and both times as they appear in line 2.
local cached_now, cached_retention, deleted_at, end_times

-- Parts of the previous record and their parsed values. Consecutive records usually share them, and comparing takes a
-- fraction of the time of matching a pattern. (A plain `find` is faster still, but scans the whole body when it fails.)
local before_claim, record_epoch, counters, behind_claim, flags, started_at, worker -- of line 1
local cached_rest, retention, is_lent, needs_general_path, rest_without_loan -- of line 2, after max_attempts

-- Parse line 1 of a record. Returns whether its task is running.
local function parse_line_1(record)
  local attempts
  before_claim, record_epoch, attempts, behind_claim, flags, started_at, worker = match(record, pattern.RUNNING)
  counters = before_claim and ',' .. record_epoch .. ',' .. incremented_text(attempts) .. ',,'
  return before_claim ~= nil
end

local function parse_rest_of_line_2(rest)
  cached_rest, retention, is_lent = rest, match(rest, pattern.RETENTION) or '', match(rest, 'u') ~= nil
  needs_general_path = retention == '0' or match(rest, '[fkz]') -- an earlier end, or a key with a lifetime
  rest_without_loan = match(rest, '^([%dlnw]*)u1$')
end

-- Return a running task's record after its success, and its lease member, spec, deletion time and string fields.
-- Returns nil if the success affects more than the task's lease, partition and limit.
function as_text.succeeded(id, record, epoch, ago, result)
  local priority, seq, spec = match(record, pattern.PLACE_OF_RUNNING)
  local offset = priority and before_claim and 35 + #before_claim -- after 12 first bytes and the 22-byte claim
  if not offset or sub(record, 13, offset - 23) ~= before_claim
    or sub(record, offset, offset + #behind_claim - 1) ~= behind_claim
  then
    if not parse_line_1(record) then return nil end
    offset = 35 + #before_claim
  end
  local claim, line_2, rest =
    sub(record, offset - 22, offset - 1), match(record, pattern.SPLIT_LINE_2, offset + #behind_claim)
  if line_2 and rest ~= cached_rest then parse_rest_of_line_2(rest) end
  if record_epoch ~= epoch or not line_2 or needs_general_path or as_text.has_parent(record) then return nil end
  offset = offset + #behind_claim + #line_2 + #rest
  local line_3_end = find(record, '\n', offset + 1, true)
  local line_4_end = line_3_end and find(record, '\n', line_3_end + 1, true)
  local texts = line_4_end and byte(record, line_4_end + 1) == 10 and texts_in(sub(record, offset + 1, line_3_end - 1))
  if not texts or is_lent ~= (texts.customer ~= nil) then return nil end
  if cached_now ~= now or cached_retention ~= retention then
    deleted_at = format('%d', now + (retention == '' and DAY or retention))
    cached_now, cached_retention, end_times = now, retention, format('f%dz', now) .. deleted_at
  end
  -- The general path appends the times to line 2. When it also removes the number `lent`, it sorts the line.
  local middle, ending = rest, end_times
  if rest_without_loan then
    middle, ending = end_times, rest_without_loan
  elseif is_lent then
    line_2, middle, ending = as_text.taken_back(line_2 .. rest .. end_times), '', ''
  end
  local up_to_result = result and sub(record, offset, line_4_end) .. '"result":' .. result or ''
  return 'S' .. priority .. seq .. spec .. counters .. claim .. flags
    .. (ago == '' and started_at or format('%d', now - ago)) .. worker .. line_2 .. middle .. ending .. up_to_result
    .. sub(record, result and line_4_end + 1 or offset),
    claim .. ':' .. seq .. priority .. spec .. id, spec, deleted_at, texts
end
