-- Entry point for one release. `define` returns the function of release.lua.
-- KEYS: the `keys` of lock.lua. ARGV: the value and the marker ID.
-- Returns the operation's reply, followed by the value.
local DONE = '1 0 '
local OWNER_ID_LENGTH = 32
local ASCII_TWO = 50

local keys, redis = KEYS, redis
local lock = keys[1]
local value = ARGV[1]

-- The shortcut for an owner without waiters, unless its ID selects it to yield to protocol v1.
if string.byte(value, OWNER_ID_LENGTH) >= ASCII_TWO then
  local queue = keys[5]
  if redis.pcall('EXISTS', queue) == 0 and redis.call('GET', lock) == value then
    redis.call('DEL', lock)
    return DONE .. value
  end
end
return define()(keys, ARGV[2], value) .. value
