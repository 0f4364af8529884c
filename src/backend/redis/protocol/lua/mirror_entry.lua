-- Reads the mirror. This file only defines functions.

-- include mirror_basics.lua

-- Returns a key's entry, which has no fields if there is none.
local function read_entry(mirror, key)
  local text = redis.call('HMGET', mirror, '=' .. key)[1]
  local deadline, sequence, value = string.match(text or '', '^(%d+) (%d+) (.*)$')
  return {text = text, value = value, deadline = tonumber(deadline), sequence = tonumber(sequence)}
end

-- Returns an entry's remaining TTL, unless it is missing or has expired.
local function time_left(entry)
  local left = entry.value and entry.deadline - now_ms()
  return left and left >= 0 and left
end
