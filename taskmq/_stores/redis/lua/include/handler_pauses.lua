-- The pauses of handlers. common/handler_pauses.py has the rules.
--
-- paused  a revision, and while any handler is paused " name name ". In a cluster, the key has its own slot, and each
--         queue has a copy
--
-- @export handler_pauses

local handler_pauses = {}

local paused_names
resets[#resets + 1] = function() paused_names = nil end

-- Let the rest of this call see this value of `paused`.
function handler_pauses.use(text)
  paused_names = NONE
  for name in gmatch(text or '', ' (%S+)') do
    if paused_names == NONE then paused_names = {} end
    paused_names[name] = true
  end
end

-- Return the set of the paused handlers. An empty set is the shared table NONE.
function handler_pauses.names()
  if not paused_names then handler_pauses.use(redis.call('GET', shared_prefix .. 'paused')) end
  return paused_names
end

-- Return whether the handler of a spec's name, or of a label in set_aside.lua, is paused.
function handler_pauses.covers(spec_name) return handler_pauses.names()[match(spec_name, '^[^%z]*')] end

-- Return a result of specs_to_run without the specs of paused handlers.
function handler_pauses.restrict(queue, runs)
  if handler_pauses.names() == NONE then return runs end
  local other_specs, has_paused = {}, false
  for spec, name in pairs(spec_names(queue)) do
    if handler_pauses.covers(name) then has_paused = true else other_specs[spec] = not runs or runs[spec] end
  end
  if has_paused then return other_specs end
  return runs
end

-- As has_claimable. A partition whose head has a paused handler counts, because a claim sets that task aside.
function handler_pauses.has_claimable(queue, runs)
  local other_specs = handler_pauses.restrict(queue, runs)
  return has_claimable(queue, other_specs)
    or (other_specs ~= runs and queue.flows > 0 and has_members(queue, kinds_of_specs(queue, 'turns', runs)))
end
