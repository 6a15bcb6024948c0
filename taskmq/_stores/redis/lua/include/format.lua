-- The string formats in which Redis stores tasks, partitions and queues. Only this file knows field positions, and
-- the others use its patterns and functions (fast_records.lua also relies on byte offsets in line 1).
-- Workers of other versions read and write the same formats concurrently.
--
-- ── a task: t:<id> ──
--
-- A task is always one string. This one is running in the ordered partition "!customer-7"; → represents a tab:
--
--     R5-------0-0,1,0,1797973460129067,2071a9f7a2510000000001,0,,"web-1"
--     c1797973430120207m5
--     →hsend→v2→qemails→p!customer-7
--
--
--     {"args":[1]}
--
-- line 1   "state priority seq spec" without the spaces, then
--          ",epoch,attempts,lease_until,claim,flags,started_at,worker"
--            state   D due later, A awaiting a retry, W ready, P parked, R running;
--                    S succeeded, F failed, C cancelled, E expired
--            claim   identifies the tasks claimed together: batch (12 hex digits), then group and position in the
--                    batch (5 digits each). Each run of a partition is a group, and all other tasks are group 0
--                    (_rules/lease.py). The group of a run for a batch handler is above 50000
--            flags   1 started, 2 cancel requested, 3 both
--            worker  JSON
-- line 2   numbers, each preceded by its letter (NUMBERS)
-- line 3   strings, each preceded by a tab and its letter (TEXTS)
-- line 4   progress, as JSON
-- line 5   the outcome: a JSON object without its braces, with "result", or with "reason", "error" and "traceback"
-- rest     the body, as it was enqueued
--
-- seq and spec are 8 and 2 base-64 digits, in an alphabet that sorts by bytes. A queue can have 4096 specs, and at
-- 100,000 tasks a second seq lasts 89 years. records.py also parses tasks.
--
-- ── members of sorted sets ──
--
-- ready member   "priority seq spec id" without the spaces, so that ready tasks with equal scores are in order
-- due member     "seq priority spec id", so that tasks due at the same time are in order
-- lease member   "claim:" and the due member, so that tasks claimed together are adjacent when leases expire together
--
-- @export as_text code_in_turn decode_eight decode_two due_member encode_eight encode_two id_in is_step lease_member
-- @export numbers_in parse pattern priority_in priority_of_due ready_member record seq_in set set_text spec_in texts_in
-- @export turn_member

local pattern = {} -- all patterns
local encode_two, encode_eight, decode_two, decode_eight -- base-64 numbers
local numbers_in, texts_in, parse, record, set, set_text -- tasks
local as_text = {} -- formatters for everything else

-- Line 2, in this order.
local NUMBERS = {
  'c', 'created_at',
  'a', 'available_at', -- if later than created_at
  'm', 'max_attempts', -- if not 3
  'e', 'expires_at',
  'd', 'deadline_at',
  'r', 'retry_at',
  'b', 'blamed', -- expired leases that consumed an attempt
  'x', 'expiries', -- expired leases
  'y', 'replays',
  'f', 'finished_at',
  'z', 'delete_at',
  'w', 'weight', -- of its partition
  'n', 'max_running', -- of its partition
  'l', 'slots', -- of its limit; or its cost, if the limit has terms
  's', 'keeps_partition', -- 1 if it has started in an ordered partition, so that no other task may go before it
  'u', 'lent', -- 1 while it is in the partition of its customer (customers.lua)
  't', 'retention',
  'k', 'key_life' -- its key's lifetime: 1 until it finishes, 2 a TTL, otherwise until it is deleted
}
-- Line 3.
local TEXTS = {
  'h', 'handler',
  'v', 'version',
  'q', 'queue',
  'p', 'partition',
  'c', 'customer', -- `weight`, `max_running` and `partition_rate` are then the customer's
  's', 'partition_rate', -- the terms of a limit with that rate
  'k', 'key',
  'l', 'limit', -- its key
  'r', 'terms', -- of a rate limit (limit_encoding.py); an older worker finds no `slots`, and its claim fails
  'f', 'failed_retention', -- not in line 2, from which version 1.5 removes unknown numbers
  'g', 'tags', -- JSON
  'd', 'digest', -- of a released key; while the key is held, the digest is in key:<q>:<key>
  'm', 'moves_to' -- a queue in another slot of a cluster (depart.lua)
}

pattern.TASK = '^(.)(%d)(........)(..),(%d+),(%d+),(%d*),([^,]*),(%d),(%d*),([^\n]*)\n' -- line 1
  .. '([^\n]*)\n([^\n]*)\n([^\n]*)\n([^\n]*)\n()' -- lines 2 to 5, and the offset of the body
pattern.HANDLER = '^[^\n]*\n[^\n]*\n\th([^\t]*)'
pattern.MAYBE_PARTITIONED = '\tp'
-- Captures line 3 of a record, and of the producer's part of one.
pattern.LINE_3 = '\n(\th[^\n]*)'
pattern.CUSTOMER, pattern.PARALLEL_PARTITION = '\tc([^\t]+)', '\tp([^!\t][^\t]*)' -- in line 3
-- The usual start of line 3 in a partition. Such lines differ too much for a cache, and one match is faster than three.
pattern.FIRST_TEXTS_IN_PARTITION = '^\th([^\t]*)\tq([^\t]*)\tp([^\t]*)()'
pattern.LINES_2_AND_3 = '^[^\n]*\n([^\n]*)\n([^\n]*)\n'

-- A ready task without expiry, retry or progress. Captures priority, seq, spec, epoch, attempts and the end of line 1.
-- PLAIN_NEW matches most tasks that were never claimed, and omits the two zeros.
pattern.PLAIN_WAITING = '^W(.)(........)(..),(%d+),(%d+),,[^,]*,[01],[^\n]*()\nc[^\ner]*\n[^\n]*\n\n'
pattern.PLAIN_NEW = '^W(.)(........)(..),0,0,,,0,,()\nc%d+[%dlmtuwn]*\n'

-- Line 1 of a running task. Captures the parts before and after the 22-byte `claim`, which tasks of one claim usually
-- share: the first with epoch and attempts, and the second with flags, started_at and worker.
pattern.RUNNING = '^R...........(,(%d+),(%d+),%d+,)......................((,%d,)(%d*)(,[^\n]*\n))'
pattern.EPOCH_AND_FLAGS_OF_RUNNING = '^R...........,(%d+),%d+,%d*,[^,]*,(%d),'
pattern.PLACE_OF_RUNNING = '^R(.)(........)(..)'
-- Line 2, split after max_attempts if that follows created_at.
pattern.SPLIT_LINE_2 = '^(c%d+m?%d*)([^\n]*)\n'

pattern.MESSAGE = '^message:' -- a field of values:<id> (save.lua)

-- Arguments of settle.lua.
pattern.KIND_QUEUE_EPOCH = '^(.),(%d+),(%d+)$'
pattern.ID_AND_AGO = '(%S+) (%S*) '
pattern.INDEX_AND_DURATION = '(%d+) (%S*) '
pattern.ONE_ID_AND_AGO = '^' .. pattern.ID_AND_AGO .. '$'

-- Captures the rest of line 2, and line 3, in the producer's part of a record that has no key lifetime.
pattern.LINES_OF_NEW = '^([%dlmtwn]*)\n([^\n]*)'
-- A ready task without expiry or retry. Captures line 2 after created_at, the end of that line, and line 3.
pattern.LINES_OF_LENDABLE = '^W[^\n]*\nc%d+([^\ner]*)()\n([^\n]*)'
pattern.WEIGHT, pattern.MAX_RUNNING, pattern.RETENTION = 'w(%d+)', 'n(%d+)', 't(%d+)' -- in line 2
pattern.SETTINGS_OF_PARTITION, pattern.SLOTS, pattern.REPLAYS = '[wn]', 'l(%d+)', 'y(%d+)'
-- Captures the tags in the producer's part of a record.
pattern.TAGS_OF_NEW = '^[^\n]*\n[^\n]-\tg([^\t\n]*)'
-- Captures the offset of the body in the producer's part of a record.
pattern.BODY_OF_NEW = '^[^\n]*\n[^\n]*\n\n\n()'

-- ── base-64 numbers ──

local DIGITS = '-0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz'
local letters_of = {} -- a cache of two-digit encodings by number

function encode_two(n)
  local letters = letters_of[n]
  if not letters then
    local high = floor(n / 64)
    letters = sub(DIGITS, high + 1, high + 1) .. sub(DIGITS, n - 64 * high + 1, n - 64 * high + 1)
    letters_of[n] = letters
  end
  return letters
end

local first_six, upper_of = '------', 0 -- the last number's prefix, which the next one usually shares
function encode_eight(n)
  local upper = floor(n / 4096)
  if upper ~= upper_of then
    local high, middle = floor(upper / 16777216), floor(upper / 4096)
    first_six = encode_two(high) .. encode_two(middle - high * 4096) .. encode_two(upper - middle * 4096)
    upper_of = upper
  end
  return first_six .. encode_two(n - upper * 4096)
end

local value_of = {} -- the values of DIGITS by their bytes
for n = 0, 63 do value_of[n == 0 and 45 or n <= 10 and n + 47 or n <= 36 and n + 54 or n == 37 and 95 or n + 59] = n end

-- Decode the digits that begin at `from`, or at the first byte. Reading them in place creates no string. A byte of a
-- corrupt record counts as 0.
function decode_two(text, from)
  local high, low = byte(text, from or 1, (from or 1) + 1)
  return (value_of[high] or 0) * 64 + (value_of[low] or 0)
end

function decode_eight(text, from)
  local a, b, c, d, e, f, g, h = byte(text, from or 1, (from or 1) + 7)
  local values = value_of
  return (values[a] or 0) * 64 ^ 7 + (values[b] or 0) * 64 ^ 6 + (values[c] or 0) * 64 ^ 5 + (values[d] or 0) * 64 ^ 4
    + (values[e] or 0) * 64 ^ 3 + (values[f] or 0) * 64 ^ 2 + (values[g] or 0) * 64 + (values[h] or 0)
end

-- ── a task ──

-- Many tasks have the same lines 2 and 3. Line 2 is parsed once per call and line 3 is cached across calls, so their
-- tables are shared and must be copied before a change.
local function names_of(list)
  local name_of, letter_of = {}, {}
  for i = 1, #list, 2 do name_of[list[i]], letter_of[list[i + 1]] = list[i + 1], list[i] end
  return name_of, letter_of
end
local number_of, letter_of_number = names_of(NUMBERS)
local text_of, letter_of_text = names_of(TEXTS)

local cached_numbers = {}
local cached_texts, remember_texts = new_cache(500)
resets[#resets + 1] = function()
  if next(cached_numbers) then cached_numbers = {} end
end

-- Parse line 2 into a table.
function numbers_in(line)
  local numbers = cached_numbers[line]
  if not numbers then
    numbers = {created_at = nil, max_attempts = nil, slots = nil}
    for letter, n in gmatch(line, '(%a)(%d+)') do numbers[number_of[letter] or letter] = n + 0 end
    cached_numbers[line] = numbers
  end
  return numbers
end

-- Parse line 3 into a table.
function texts_in(line)
  local texts = cached_texts(line)
  if not texts then
    local handler, queue, partition, offset = match(line, pattern.FIRST_TEXTS_IN_PARTITION)
    texts = {handler = handler, queue = queue, partition = partition, customer = nil}
    if offset ~= #line + 1 then
      local rest = offset and sub(line, offset) or line
      for letter, text in gmatch(rest, '\t(%a)([^\t]*)') do texts[text_of[letter] or letter] = text end
    end
    remember_texts(line, texts)
  end
  return texts
end

-- Parse a task's record into a table. Returns false if it is corrupt.
function parse(id, text)
  local state, priority, seq, spec, epoch, attempts, lease_until, claim, flags, started_at, worker, numbers, texts,
    progress, outcome, body = match(text, pattern.TASK)
  if not state then return false end
  return {
    id = id, state = state, priority = priority + 0, seq = seq, spec = decode_two(spec), spec_letters = spec,
    epoch = epoch + 0, attempts = attempts + 0, lease_until = tonumber(lease_until), claim = claim,
    started = flags == '1' or flags == '3', cancel = flags == '2' or flags == '3', started_at = tonumber(started_at),
    worker = worker, numbers = numbers_in(numbers), texts = texts_in(texts), line_2 = numbers, line_3 = texts,
    progress = progress, outcome = outcome, text = text, body = body
  }
end

local function line_1(task)
  local flags = (task.started and 1 or 0) + (task.cancel and 2 or 0)
  return task.state .. int_text(task.priority) .. task.seq .. task.spec_letters .. ',' .. int_text(task.epoch) .. ','
    .. int_text(task.attempts) .. ','
    .. (task.lease_until and int_text(task.lease_until) or '') .. ',' .. task.claim .. ',' .. int_text(flags) .. ','
    .. (task.started_at and int_text(task.started_at) or '') .. ',' .. task.worker .. '\n'
end

local function line_2(task)
  if not task.rewrite then return task.line_2 end
  local line, numbers = '', task.numbers
  for i = 1, #NUMBERS, 2 do
    local n = numbers[NUMBERS[i + 1]]
    if n then line = line .. NUMBERS[i] .. int_text(n) end
  end
  return line
end

-- Return the record for a task's table.
function record(task)
  if task.new and task.state == 'W' and not task.own_numbers then return task.text end -- unchanged
  return line_1(task) .. line_2(task) .. '\n' .. task.line_3 .. '\n' .. task.progress .. '\n' .. task.outcome .. '\n'
    .. sub(task.text, task.body)
end

-- Set one of a task's numbers, or remove it if n is nil.
function set(task, name, n)
  local old = task.numbers[name]
  if old == n then return end
  if not task.own_numbers then
    local shared = task.numbers
    task.own_numbers = true
    task.numbers = {created_at = nil, max_attempts = nil, slots = nil, finished_at = nil, delete_at = nil}
    for other, number in pairs(shared) do task.numbers[other] = number end
  end
  task.numbers[name] = n
  if old == nil and not task.rewrite then
    task.line_2 = task.line_2 .. letter_of_number[name] .. int_text(n)
  else
    task.rewrite = true
  end
end

-- Set one of a task's strings, or remove it if text is nil.
function set_text(task, name, text)
  local texts, letter = {}, letter_of_text[name]
  for other, value in pairs(task.texts) do texts[other] = value end
  texts[name], task.texts = text, texts
  task.line_3 = string.gsub(task.line_3, '\t' .. letter .. '[^\t]*', '') .. (text and '\t' .. letter .. text or '')
end

-- Return the part of a new record between its spec and the producer's part, which begins within line 2.
function as_text.new_task() return ',0,0,,,0,,\nc' .. int_text(now) end

-- Return the record of a ready task after it is parked.
function as_text.parked(text) return 'P' .. sub(text, 2) end

-- Return a record, or the producer's part of one, after its task is lent. Line 2 ends at `offset`.
function as_text.lent(text, offset) return sub(text, 1, offset - 1) .. 'u1' .. sub(text, offset) end

-- Return line 2 of a lent task after it has returned to its order.
function as_text.taken_back(line)
  local numbers = {}
  for letter, n in gmatch(line, '(%a)(%d+)') do numbers[letter] = letter ~= 'u' and n end
  line = ''
  for i = 1, #NUMBERS, 2 do
    if numbers[NUMBERS[i]] then line = line .. NUMBERS[i] .. numbers[NUMBERS[i]] end
  end
  return line
end

-- Return whether a record's body ends with the id of a parent. Port of envelope.has_parent.
function as_text.has_parent(text) return byte(text, -2) == 34 and sub(text, -44, -35) == '"parent":"' end -- '"'

function as_text.may_have_steps(text) return string.find(text, '"returned":{"workflow":"', 1, true) ~= nil end

-- Return whether the body that begins at `offset` has the field "returned". Port of envelope.has_steps.
function as_text.has_steps(text, offset)
  if not string.find(text, '"returned":{"workflow":"', offset, true) then return false end
  -- An argument may look the same. Reduce that name to R, and remove all other strings and the nested objects.
  local fields = string.gsub(sub(text, offset + 1), '\\.', '')
  fields = string.gsub(fields, '"[^"]*"', function(name) return name == '"returned"' and 'R' or '' end)
  return string.find(string.gsub(fields, '%b{}', '{}'), 'R:{}', 1, true) ~= nil
end

-- Return the record of a ready task after it is cancelled, given its finish and deletion times. Returns nil if it has
-- been claimed, or has a parent, an expiry, a custom retention or a key.
function as_text.cancelled(text, times)
  local line_2_ends = not as_text.has_parent(text) and match(text, '^W...........,0,[^\n]*\nc[^\nefkrtz]*()\n')
  if line_2_ends and match(text, '^[^\n]*\tk', line_2_ends + 1) then return nil end
  if line_2_ends and string.find(text, '"taskmq:report"', line_2_ends, true) then return nil end -- see ending.lua
  return line_2_ends and 'C' .. sub(text, 2, line_2_ends - 1) .. times .. sub(text, line_2_ends)
end

-- ── the tag index ──
--
-- tagged  ZSET with an entry for each tag of each task: the tag as a JSON string, followed by the id. All scores are 0.
--         The tag of aborted tasks is omitted, because 2.0 added it to every task of an app with that hook
-- seq     the last seq, in decimal. A leading "0" marks the index as complete, and a leading "+" as being rebuilt
--         (index_tags.lua). Older versions ignore the mark, and remove it when they store a task without indexing it

-- Return the new value of `seq`, with the mark of its old value. `old` is false in a new store.
function as_text.seq(old, n)
  local mark = byte(old or '0')
  return format(mark == 48 and '0%d' or mark == 43 and '+%d' or '%d', n)
end

-- Return the index entries of a task. `tags` is a JSON array, or nil.
function as_text.tag_entries(id, tags)
  if not tags then return NONE end
  local entries = {}
  for from, next_offset in gmatch(string.gsub(tags, '\\.', '__'), '()"[^"]*"()') do
    local tag = sub(tags, from, next_offset - 1)
    if tag ~= '"taskmq:report"' then entries[#entries + 1] = tag .. id end
  end
  return entries
end

-- Add the index entries of a new task to a ZADD command, which is created if it is nil and needed. Returns the command.
-- `text` is the producer's part of the record.
function as_text.with_tags(command, id, text)
  if not find(text, '\tg', 1, true) then return command end
  local entries = as_text.tag_entries(id, match(text, pattern.TAGS_OF_NEW))
  for i = 1, #entries do
    command = command or {'ZADD', shared_prefix .. 'tagged'}
    command[#command + 1] = '0'
    command[#command + 1] = entries[i]
  end
  return command
end

-- ── a partition: a field of flows:<q> ──
--
-- "live,tag,weight,max_running,aside,blocked_until,blocked_seq,paused,running;held_by;parked;run", for example
-- "0,16777217,1,,0,,,0,1;;;2251799813685249 5-------0-0<id>". partitions.lua explains the fields.
-- In an ordered partition, `parked` is the first parked task and `run` lists the running tasks in order. Each is "score
-- ready-member", separated by spaces. A leading 0 in the weight means that the partition has a field in overrides:<q>,
-- a leading 0 in the tag that it has one in details:<q>, and a leading 0 in `aside` that it has had a task with a
-- customer. Older versions ignore these marks.

pattern.PARTITION = '^(%d),(%d+),(%d+),(%d*),(%d+),(%d*),([^,]*),(%d),(%d+);([^;]*);([^;]*);(.*)$'
pattern.RATED_MEMBER = '^([%d,]+)%z(.*)%z(%d+)$' -- limits.lua
pattern.KEY_WITHOUT_LISTS = '^(%d+)\n$' -- limits.lua
pattern.SCORE_AND_MEMBER = '(%S+) (%S+)'

-- A partition that is not paused or held, and has no parked task. Captures live, tag, ",weight,max_running,aside,",
-- blocked_until, blocked_seq, running and run.
pattern.SIMPLE_PARTITION = '^(.),(%d+)(,%d+,%d*,%d+,)(%d*),([^,]*),0,(%d+);;;(.*)$'
-- An order that has lent a task, and has no other state. Captures that task's ready member.
pattern.LENDING_ORDER = '^0,[1-9]%d*,1,,00,,,0,1;;;%d+ (.*)'
pattern.IDLE_PARTITION = '^0,%d+,%d+,%d*,0,,,0,0;;;$' -- it has no tasks, and is not stopped
pattern.FIRST_OF_RUN = '^%d+ (%S+) ?()' -- captures its member and the offset of the next one

function as_text.partition(partition, has_details)
  local run = {}
  for i = 1, #partition.run do run[i] = int_text(partition.run[i][1]) .. ' ' .. partition.run[i][2] end
  return (partition.live and '1,' or '0,') .. (has_details and '0' or '') .. int_text(partition.tag)
    .. (partition.declared and ',0' or ',') .. int_text(partition.weight) .. ','
    .. (partition.max_running and int_text(partition.max_running) or '') .. (partition.has_customers and ',0' or ',')
    .. int_text(partition.aside) .. ','
    .. (partition.blocked_until and int_text(partition.blocked_until) or '') .. ','
    .. (partition.blocked_seq or '') .. ','
    .. (partition.paused and '1,' or '0,') .. int_text(partition.running) .. ';' .. (partition.held_by or '') .. ';'
    .. (partition.parked and int_text(partition.parked_score) .. ' ' .. partition.parked or '') .. ';'
    .. concat(run, ' ')
end

-- A field of overrides:<q> is "weight,max_running" as the tasks have declared them. Each is empty unless an operator
-- has overridden it, and a max_running of 0 means no maximum.
pattern.DECLARED = '^(%d*),(%d*)$'

function as_text.declared(declared)
  return (declared.weight and int_text(declared.weight) or '') .. ','
    .. (declared.max_running and int_text(declared.max_running) or '')
end

-- Parse the third capture of SIMPLE_PARTITION.
function as_text.partition_settings(text)
  local weight, max_running, aside = match(text, '(%d+),(%d*),(%d+)')
  return {
    weight = weight + 0, max_running = tonumber(max_running) or false, aside = aside + 0,
    is_overridden = byte(weight) == 48, has_customers = #aside > 1 and byte(aside) == 48 -- '0'
  }
end

-- Return the state string of a partition of fast_partition_state.lua.
function as_text.simple_partition(partition, has_details)
  local texts, max_running = small_integers, partition.max_running
  return (partition.tag_priority and '1,' or '0,') .. format(has_details and '0%d' or '%d', partition.tag)
    .. (partition.declared and ',0' or ',') .. (texts[partition.weight] or int_text(partition.weight)) .. ','
    .. (max_running and (texts[max_running] or int_text(max_running)) or '')
    .. (partition.aside == 0 and ',0,' or format(',%d,', partition.aside))
    .. (partition.blocked_until and format('%d,%s,0,', partition.blocked_until, partition.blocked_seq) or ',,0,')
    .. (texts[partition.running] or int_text(partition.running)) .. ';;;' .. partition.run
end

-- Return the state string of an order that has lent this ready member (LENDING_ORDER).
function as_text.lending_order(tag, score, member)
  return format('0,%d,1,,00,,,0,1;;;', tag) .. score .. ' ' .. member
end

-- ── a queue: state:<q>, conf:<q> and served:<q> (queue.lua explains the fields) ──
--
-- state   "v,j,tag,plain_live,flows,limited,live,due,specs", for example "1,1,0,0,1,0,1,1797973460129067,0".
--         An extra leading 0 marks the queue as `ranked`, and is ignored by older versions
-- conf    "paused,weight,aging,max_running,max_queued,hold,lease,count,cost,burst\n<JSON>", for example
--         "0,2,0,5,,0,,,,\n{…}". The JSON is missing if the queue was only paused and never configured
-- served  "served,level,level_at", for example "17,,"

pattern.STATE = '^(%d+),(%d+),(%d+),(%d),(%d+),(%d),(%d),(%d*),([01]*)$'
pattern.RANKED = '^0%d'
pattern.SETTINGS = '^(%d),(%d*),(%d*),(%d*),(%d*),(%d),(%d*),(%d*),(%d*),(%d*)\n'
pattern.GENERAL = '\n{"general":' -- the JSON begins with the mark of _rules/fast_paths.py
pattern.SHARE = '"share":"(%a+)"' -- in the JSON
pattern.PLAN = '"plan":"(%d*);([%d,]*)"' -- in the JSON: max_running and rate of each parallel partition
pattern.PLAN_BUDGET = '"partition_budget":"([%d,]+)"'
pattern.PLAN_FIXED_BUDGET = '"partition_fixed_budget":"([%d,%-]+)"'
pattern.CONFIGURED = '\n.'
pattern.SERVICE = '^([^,]*),(%d*),(%d*)$'
pattern.SERVED_AND_REST = '^([^,]*)(.*)$'

-- Return the settings with the pause flag set or cleared.
function as_text.paused(conf, paused)
  return (paused and '1' or '0') .. sub(conf == '' and '0,,,,,0,,,,\n' or conf, 2)
end

function as_text.state(virtual_time, join_counter, tag, plain_live, flows, limited, live, due, specs)
  return int_text(virtual_time) .. ',' .. int_text(join_counter) .. ',' .. int_text(tag)
    .. (plain_live and ',1,' or ',0,') .. int_text(flows) .. (limited and ',1,' or ',0,') .. (live and '1,' or '0,')
    .. (due and int_text(due) or '') .. ',' .. specs
end

function as_text.ranked(state) return '0' .. state end

function as_text.service(served, level, level_at)
  return number_text(served) .. ',' .. (level and int_text(level) or '') .. ','
    .. (level_at and int_text(level_at) or '')
end

-- Return whether a task is a workflow step (_model/ids.py).
local function is_step(id) return byte(id, 13) == 56 end -- '8'

-- ── members of sorted sets ──

local function ready_member(task) return int_text(task.priority) .. task.seq .. task.spec_letters .. task.id end
local function due_member(task) return task.seq .. int_text(task.priority) .. task.spec_letters .. task.id end
local function id_in(member) return sub(member, 12) end -- of a ready or due member
local function priority_of_due(member) return byte(member, 9) - 48 end -- of a due member
-- Fields of a ready member:
local function priority_in(member) return sub(member, 1, 1) end
local function seq_in(member) return sub(member, 2, 9) end
local function spec_in(member) return decode_two(member, 10) end

-- Return a partition's member in the serving order. In an aging queue, it begins with its head's priority and seq.
local function turn_member(queue, code, head) return queue.aging > 0 and sub(head, 1, 9) .. code or code end
local function code_in_turn(aging, member) return aging and sub(member, 10) or member end

local lease_member = {TOGETHER = 50000}
function lease_member.starts_together(claim) return tonumber(sub(claim, 13, 17)) > lease_member.TOGETHER end
function lease_member.of_task(task) return task.claim .. ':' .. due_member(task) end
function lease_member.ready_member(lease) return sub(lease, 32, 32) .. sub(lease, 24, 31) .. sub(lease, 33) end
function lease_member.due_member(lease) return sub(lease, 24) end
function lease_member.id(lease) return sub(lease, 35) end
function lease_member.group(lease) return sub(lease, 1, 17) end -- including its batch
function lease_member.is_of_run(lease) return sub(lease, 13, 17) ~= '00000' end
function lease_member.position(lease) return tonumber(sub(lease, 18, 22)) end
