-- The budget of a limit key. Port of _rules/budget.py, which explains it.
--
-- A spending is {period, charges}, and the terms of a budget are {amount, period}.
--
-- budget:<key>  "paused_until,period\n", each charge as "at,amount ", and "\n". Versions up to 1.1 add a line for each
--               of their reservations, which this version drops

limits.budget = {}
local budget = limits.budget
local ALREADY = 1

local function span(period) return period + min(floor(period / 120), 500000) end

-- Return the spending in a stored string, which may be false, and the end of the key's pause.
function budget.parse(text)
  local spending = {period = 0, charges = {}}
  if not text then return spending, 0 end
  local paused_until, period, charges = match(text, '^(%d+),(%d+)\n([^\n]*)\n')
  period = tonumber(period)
  for time, amount in gmatch(charges, '(%d+),(%d+) ') do
    if tonumber(time) + span(period) > now then
      spending.period = period
      spending.charges[#spending.charges + 1] = {at = tonumber(time), amount = tonumber(amount)}
    end
  end
  return spending, tonumber(paused_until)
end

-- Drop the charges that no longer count, after the period has become shorter.
function budget.prune(spending)
  local charges = spending.charges
  while charges[1] and charges[1].at + span(spending.period) <= now do table.remove(charges, 1) end
end

-- Return the time from which a spending no longer matters.
function budget.kept_until(spending)
  return spending.charges[1] and spending.charges[#spending.charges].at + span(spending.period) or 0
end

-- Return the string to store, if any, and the time from which it no longer matters.
function budget.text(spending, paused_until)
  if paused_until == 0 and not spending.charges[1] then return nil, 0 end
  local parts = {int_text(paused_until) .. ',' .. int_text(spending.period) .. '\n'}
  for _, charge in ipairs(spending.charges) do
    parts[#parts + 1] = int_text(charge.at) .. ',' .. int_text(charge.amount) .. ' '
  end
  parts[#parts + 1] = '\n'
  return concat(parts), max(paused_until, budget.kept_until(spending))
end

-- Return the time from which this amount fits, or nil if it exceeds the budget.
function budget.room_at(spending, terms, amount)
  if amount > terms.amount then return nil end
  for i = #spending.charges, 1, -1 do
    amount = amount + spending.charges[i].amount
    if amount > terms.amount then return spending.charges[i].at + span(min(terms.period, spending.period)) end
  end
  return ALREADY
end

-- Add an amount to the charge of the time slot that contains `time`, keeping the charges in time order.
function budget.charge(spending, terms, amount, time)
  if amount == 0 then return end
  spending.period = max(spending.period, terms.period)
  local width, charges = floor(spending.period / 100), spending.charges
  local slot, i = time - time % width, #charges
  while i > 0 and charges[i].at >= slot + width do i = i - 1 end
  if i > 0 and charges[i].at >= slot then
    charges[i].at, charges[i].amount = max(charges[i].at, time), charges[i].amount + amount
  else
    table.insert(charges, i + 1, {at = time, amount = amount})
  end
end

-- Replace a claim's charge by the attempt's cost. The part above the estimate is charged now.
function budget.correct(spending, terms, estimate, cost, claimed_at, started_at)
  if claimed_at + span(terms.period) > now then
    for i, charge in ipairs(spending.charges) do
      if charge.at >= claimed_at then
        charge.amount = charge.amount - estimate
        if charge.amount <= 0 then table.remove(spending.charges, i) end
        break
      end
    end
  end
  if started_at + span(terms.period) > now then budget.charge(spending, terms, min(estimate, cost), started_at) end
  budget.charge(spending, terms, max(0, cost - estimate), now)
  if #spending.charges == 0 then spending.period = 0 end
end

-- Return the sum of the charges that count against a budget.
function budget.spent(spending, terms)
  local total, cutoff = 0, now - span(terms.period)
  for _, charge in ipairs(spending.charges) do
    if charge.at > cutoff then total = total + charge.amount end
  end
  return total
end
