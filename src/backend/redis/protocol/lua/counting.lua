-- How a node counts fencing tokens. Follows a script that has read the marker.
-- KEYS[3]: the resource's counter. KEYS[4]: the max, which no counter exceeds.
local function number(key)
  local text = redis.call('GET', key)
  if not text then
    return nil
  end
  local n = tonumber(text)
  if not n or n < 0 or n > 9007199254740991 or n % 1 ~= 0 then
    fail('ERR quorumlock: ' .. key .. ' is not a number below 2^53')
  end
  return n
end
-- The counter and the max. A missing counter may have been anything up to the max.
local function counted()
  local max = number(KEYS[4]) or 0
  return number(KEYS[3]) or max, max
end
-- Sets the counter, which stays for `idle` ms. The max is written first, up to the end of the counter's step of 64:
-- a grant within a step then need not read it.
local function count_to(number, max, idle)
  local ahead = math.min(math.ceil(number / 64) * 64, 9007199254740991)
  if ahead > max then
    redis.call('SET', KEYS[4], string.format('%.0f', ahead))
  end
  redis.call('SET', KEYS[3], string.format('%.0f', number), 'PX', idle)
end
-- A number above the floor and above all that this node granted for the resource.
local function next_number(idle)
  local floor = tonumber(string.match(marker, '\nfloor: (%d+)'))
  local last = tonumber(redis.pcall('GET', KEYS[3]))
  -- Within a step the counter alone decides. pcall: the key may hold no number.
  if last and last % 64 ~= 0 and last >= floor and last < 9007199254740991
    and redis.pcall('INCR', KEYS[3]) == last + 1 then
    return string.format('%.0f', last + 1)
  end
  local counter, max = counted()
  counter = math.max(counter, floor) + 1
  if counter > 9007199254740991 then
    local key = KEYS[redis.call('EXISTS', KEYS[3]) == 1 and 3 or 4]
    fail('ERR quorumlock: ' .. key .. ' cannot go beyond 2^53 - 1')
  end
  count_to(counter, max, idle)
  return string.format('%.0f', counter)
end
