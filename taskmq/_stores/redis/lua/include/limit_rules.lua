-- The rules that give a task's current limit. Port of Rules in common/limit_rules.py, which describes their text.
--
-- definitions   the last sources of the limit rules that were stored, which only the client reads
-- defined       the last revision of the limit rules, followed by those rules. In a cluster, each queue has a copy

limits.rules = {}
local rules, usage = limits.rules, limits.usage

-- Return the terms of the rule that begins like this, or nil.
local function find_rule(text, beginning)
  local _, last = string.find(text, beginning, 1, true)
  local label = last and match(text, '^[%d,]+', last + 1)
  return label and usage.terms(tonumber(label) or label)
end

local function bounds_of(text, key_name)
  local bounds = find_rule(text, '\nK' .. key_name .. '\t')
  if bounds then return bounds end
  for prefix in gmatch(text, '\nP([^\t]*)') do
    if sub(key_name, 1, #prefix) == prefix then return find_rule(text, '\nP' .. prefix .. '\t') end
  end
  return NONE
end

-- Return the current terms of a task that has stored `copy`. They keep the copy's label.
function rules.current(text, key_name, copy)
  local terms = find_rule(text, '\nR' .. key_name .. '\t' .. copy.label .. '\t') or copy
  local bounds = bounds_of(text, key_name)
  local current = {
    label = copy.label, n = bounds.n or terms.n, rate = bounds.rate or terms.rate,
    budget = bounds.budget or (copy.has_cost and terms.budget or nil)
  }
  return (current.n or current.rate or current.budget) and current or copy
end
