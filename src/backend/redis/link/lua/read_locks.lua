-- Reads locks without writing.
-- KEYS: pairs of a lock and its queue, and then the mirror if there is one.
-- Returns one line per lock: '<PTTL> <waiters or ?> <value>'. The line ends before the value if the key is not a
-- string, and after the PTTL if it is missing. The client decodes one string much faster than a list.

-- include mirror_entry.lua

-- Counts the entries that a hand-off would accept, except reservations. See lock.lua for their format.
local function count_waiters(queue, holder)
  if redis.call('EXISTS', queue) == 0 then
    return 0
  end
  -- ZRANGE is optional, and a refused call would be written to the ACL log.
  if redis.acl_check_cmd and not select(2, pcall(redis.acl_check_cmd, 'ZRANGE', queue, 0, -1)) then
    return '?'
  end
  local entries, now = redis.pcall('ZRANGE', queue, 0, -1), redis.pcall('TIME')[1]
  if entries.err or not now then
    return '?'
  end
  local count = 0
  for _, entry in ipairs(entries) do
    local waiter, seconds = string.match(entry, '^([^!]%S*) (%d+) ')
    if waiter and waiter ~= holder and now - seconds < 5 then
      count = count + 1
    end
  end
  return count
end

local function describe(lock, queue)
  local value, left = redis.pcall('GET', lock), nil
  if not value and #KEYS % 2 == 1 then
    local entry = read_entry(KEYS[#KEYS], lock)
    left = time_left(entry)
    value = left and entry.value
  end
  if not value then
    return '-2'
  end
  local line = string.format('%.0f %s', left or redis.call('PTTL', lock), count_waiters(queue, value))
  if type(value) ~= 'string' then
    return line
  end
  local is_text = #value <= 256 and (string.find(value, '^!?%x+%+?@[^\n]*$') or not string.find(value, '[^ -~]'))
    or string.find(value, '^%x+%+@[^\n]*\t%d*$')
  return line .. ' ' .. (is_text and value or redis.sha1hex(value))
end

local lines = {}
for index = 1, #KEYS - 1, 2 do
  lines[#lines + 1] = describe(KEYS[index], KEYS[index + 1])
end
return table.concat(lines, '\n')
