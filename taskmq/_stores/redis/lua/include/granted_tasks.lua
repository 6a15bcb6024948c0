-- The order in which a flow starts the tasks that have had their turns at limit keys. Port of _rules/granted_tasks.py.
-- A flow's `granted` is the list of their ready members, or nil (details.lua).
--
-- @export granted_tasks

local granted_tasks = {}

local MAX_GRANTED_TASKS = 100

local function position_in(members, member)
  for position = 1, #members do
    if members[position] == member then return position end
  end
end

function granted_tasks.add(queue, flow, member)
  local granted = details.of(queue, flow).granted or {}
  if #granted < MAX_GRANTED_TASKS and not position_in(granted, member) then granted[#granted + 1] = member end
  flow.granted = granted
end

function granted_tasks.remove(queue, flow, member)
  local position = position_in(details.of(queue, flow).granted or NONE, member)
  if not position then return end
  table.remove(flow.granted, position)
  if not flow.granted[1] then flow.granted = nil end
  if not flow.plain then touch(queue, flow) end
end

local function shares_list(member, granted_member)
  if spec_in(member) ~= spec_in(granted_member) then return false end
  local _, texts = numbers_and_texts(id_in(member))
  local _, granted_texts = numbers_and_texts(id_in(granted_member))
  return texts and granted_texts and texts.limit == granted_texts.limit
end

-- Return an iterator like `read_ready` that puts a flow's granted tasks first, and a function that forgets them after
-- the claim has taken or parked the first `count` of `members`. `runs` has the specs that the claim can run, or is nil.
function granted_tasks.reorder(queue, flow, read_ready, runs)
  local pending, early_members, used_turns, stale_members, first, first_score = {}, {}, {}, {}, nil, nil
  for _, member in ipairs(flow.granted) do
    if not runs or runs[spec_in(member)] then pending[#pending + 1] = member end
  end

  -- Remove and return the first granted task that may pass the first ready one.
  local function take_pending()
    local band = Clocks.priority_of(queue, first)
    for position, member in ipairs(pending) do
      if Clocks.priority_of(queue, member) == band and priority_in(member) >= priority_in(first) then
        return table.remove(pending, position)
      end
    end
  end

  local function take_first()
    early_members[first] = true
    return first, first_score
  end

  local function read()
    while true do
      while not first or early_members[first] do
        first, first_score = read_ready()
        if not first then return nil end
      end
      local member = take_pending()
      if not member or member == first then return take_first() end
      local score = zscore(flow.line or ready_list_of_spec(queue, spec_in(member)), member)
      if not score or early_members[member] then
        stale_members[#stale_members + 1] = member
      elseif not position_in(pending, first) and shares_list(first, member) then
        used_turns[first] = member
        return take_first()
      else
        early_members[member] = true
        return member, score
      end
    end
  end

  local function forget_used(members, count)
    for position = 1, count do
      granted_tasks.remove(queue, flow, members[position])
      granted_tasks.remove(queue, flow, used_turns[members[position]])
    end
    for _, member in ipairs(stale_members) do granted_tasks.remove(queue, flow, member) end
  end

  return read, forget_used
end
