-- Cached conversions of recurring numbers, such as counts and epochs. Converting between a number and a string costs
-- five times as much as a table lookup.
--
-- @export incremented_text memoized to_five_digits to_number to_text

local MAX_ENTRIES = 2000

-- Return a function that caches the results of `compute` across calls. They must not be modified.
local function memoized(compute)
  local results, size = {}, 0
  return function(argument)
    local result = results[argument]
    if not result then
      result, size = compute(argument), size + 1
      if size > MAX_ENTRIES then results, size = {}, 1 end
      results[argument] = result
    end
    return result
  end
end

local to_text = memoized(int_text)
local to_five_digits = memoized(function(number) return format('%05d', number) end)
local to_number = memoized(function(text) return text + 0 end)
local incremented_text = memoized(function(text) return int_text(text + 1) end)
