-- The budget of a limit key. Port of policy/budget.py, which explains it.
--
-- A spending is {period, charges, reservations}, and a need is {owner, amount, period, cost, priority}.
--
-- budget:<key>  "paused_until,period\n", each charge as "at,amount ", and "\n"; then a line for each reservation, as
--               "expires_at,cost,priority,is_stale,granted,granted_cost,owner\n"

limits.budget = {}
do
local budget = limits.budget
local ALREADY = 1

local function span(period) return period + min(floor(period / 120), 500000) end

-- Return the spending in a stored string, which may be false, and the end of the key's pause.
function budget.parse(text)
  local spending = {period = 0, charges = {}, reservations = {}}
  if not text then return spending, 0 end
  local paused_until, period, charges, reservations = match(text, '^(%d+),(%d+)\n([^\n]*)\n(.*)$')
  period = tonumber(period)
  for time, amount in gmatch(charges, '(%d+),(%d+) ') do
    if tonumber(time) + span(period) > now then
      spending.period = period
      spending.charges[#spending.charges + 1] = {at = tonumber(time), amount = tonumber(amount)}
    end
  end
  for expires_at, cost, priority, is_stale, granted, granted_cost, owner in
    gmatch(reservations, '(%d+),(%d+),(%d),(%d),(%d+),(%d+),([^\n]*)\n') do
    if tonumber(expires_at) > now then
      spending.reservations[#spending.reservations + 1] = {
        owner = owner, expires_at = tonumber(expires_at), cost = tonumber(cost), priority = tonumber(priority),
        is_stale = is_stale == '1', granted = tonumber(granted), granted_cost = tonumber(granted_cost)
      }
    end
  end
  return spending, tonumber(paused_until)
end

-- Return the string to store, and the time from which it no longer matters.
function budget.text(spending, paused_until)
  local parts, kept_until = {int_text(paused_until) .. ',' .. int_text(spending.period) .. '\n'}, paused_until
  for _, charge in ipairs(spending.charges) do
    parts[#parts + 1] = int_text(charge.at) .. ',' .. int_text(charge.amount) .. ' '
    kept_until = max(kept_until, charge.at + span(spending.period))
  end
  parts[#parts + 1] = '\n'
  for _, reservation in ipairs(spending.reservations) do
    parts[#parts + 1] = concat({
      int_text(reservation.expires_at), int_text(reservation.cost), int_text(reservation.priority),
      reservation.is_stale and '1' or '0', int_text(reservation.granted), int_text(reservation.granted_cost),
      reservation.owner
    }, ',') .. '\n'
    kept_until = max(kept_until, reservation.expires_at)
  end
  return concat(parts), kept_until
end

local function room_at(spending, need, amount)
  if amount > need.amount then return nil end
  for i = #spending.charges, 1, -1 do
    amount = amount + spending.charges[i].amount
    if amount > need.amount then return spending.charges[i].at + span(min(need.period, spending.period)) end
  end
  return ALREADY
end

local function add_charge(spending, need, amount, time)
  if amount == 0 then return end
  spending.period = max(spending.period, need.period)
  local width, charges = floor(spending.period / 100), spending.charges
  local slot, i = time - time % width, #charges
  while i > 0 and charges[i].at >= slot + width do i = i - 1 end
  if i > 0 and charges[i].at >= slot then
    charges[i].at, charges[i].amount = max(charges[i].at, time), charges[i].amount + amount
  else
    table.insert(charges, i + 1, {at = time, amount = amount})
  end
end

function budget.correct(spending, need, cost, claimed_at, started_at)
  if claimed_at + span(need.period) > now then
    for i, charge in ipairs(spending.charges) do
      if charge.at >= claimed_at then
        charge.amount = charge.amount - need.cost
        if charge.amount <= 0 then table.remove(spending.charges, i) end
        break
      end
    end
  end
  if started_at + span(need.period) > now then add_charge(spending, need, min(need.cost, cost), started_at) end
  add_charge(spending, need, max(0, cost - need.cost), now)
  if #spending.charges == 0 then spending.period = 0 end
end

-- ── reservations ──

-- Return a list's reservation and its index, if it has one.
function budget.reservation(spending, owner)
  for i, reservation in ipairs(spending.reservations) do
    if reservation.owner == owner then return reservation, i end
  end
end

-- Return the total cost and the first expiry of the other lists' reservations for which a task must leave room.
local function ahead(spending, owner, priority)
  local reserved, expires_at, lowest_priority = 0, math.huge, priority
  for _, other in ipairs(spending.reservations) do
    if other.owner == owner then
      lowest_priority = priority + 1
    elseif other.priority >= lowest_priority then
      reserved, expires_at = reserved + other.cost, min(expires_at, other.expires_at)
    end
  end
  return reserved, expires_at
end

local function has_room(spending, need, extra)
  local total, cutoff = ahead(spending, need.owner, need.priority) + extra + need.cost, now - span(need.period)
  for _, charge in ipairs(spending.charges) do
    if charge.at > cutoff then total = total + charge.amount end
  end
  return total <= need.amount
end

local function takes_over(need, reservation)
  return need.priority > reservation.priority or (reservation.granted > 0 and need.cost >= reservation.cost)
end

function budget.fits(spending, need)
  local reservation = budget.reservation(spending, need.owner)
  return has_room(spending, need, reservation and not takes_over(need, reservation) and reservation.cost or 0)
end

function budget.cancel(spending, owner)
  local _, index = budget.reservation(spending, owner)
  if index then table.remove(spending.reservations, index) end
end

function budget.revoke(spending, need)
  local reservation = budget.reservation(spending, need.owner)
  if not reservation then return end
  reservation.granted, reservation.granted_cost = reservation.granted - 1, max(0, reservation.granted_cost - need.cost)
  if reservation.granted <= 0 then budget.cancel(spending, need.owner) end
end

function budget.start(spending, need)
  add_charge(spending, need, need.cost, now)
  local reservation, index = budget.reservation(spending, need.owner)
  if not reservation or reservation.granted == 0 then return end
  if takes_over(need, reservation) then
    reservation.cost = 0
    table.remove(spending.reservations, index)
    table.insert(spending.reservations, reservation)
  end
  budget.revoke(spending, need)
end

function budget.reserve(spending, need)
  local reservation = budget.reservation(spending, need.owner)
  if reservation then return reservation end
  reservation = {
    owner = need.owner, expires_at = now + 2 * span(need.period), cost = need.cost, priority = need.priority,
    granted = 0, granted_cost = 0
  }
  table.insert(spending.reservations, reservation)
  return reservation
end

function budget.block(spending, need)
  local reservation = budget.reserve(spending, need)
  if reservation.cost == 0 or need.priority > reservation.priority then
    reservation.cost, reservation.priority = need.cost, need.priority
  end
  reservation.granted, reservation.granted_cost = 0, 0
end

function budget.grant(spending, need)
  local reservation, lifetime = budget.reserve(spending, need), span(need.period)
  if reservation.granted == 0 then
    reservation.cost, reservation.priority, reservation.is_stale = need.cost, need.priority, false
    if reservation.expires_at - lifetime <= now then reservation.expires_at = now + 2 * lifetime end
  end
  if not has_room(spending, need, reservation.granted_cost) then return false end
  reservation.granted, reservation.granted_cost = reservation.granted + 1, reservation.granted_cost + need.cost
  return true
end

function budget.opens_at(spending, need)
  local reservation = budget.reservation(spending, need.owner)
  if reservation and reservation.granted > 0 then return reservation.expires_at end
  if not reservation or reservation.is_stale then return ALREADY end
  local reserved, expires_at = ahead(spending, need.owner, reservation.priority)
  local renewal_at = reservation.expires_at - span(need.period)
  return min(room_at(spending, need, reservation.cost + reserved) or renewal_at, renewal_at, expires_at)
end

end
