-- Entry point for one release. `define` returns the function of release.lua.
-- KEYS: the `keys` of lock.lua. ARGV: the value and the marker ID.
-- Returns the operation's reply, followed by the value.
local keys, value, redis = KEYS, ARGV[1], redis

-- The shortcut for an owner without waiters, unless its ID selects it to yield to protocol v1.
if string.byte(value, 32) >= 50 and redis.pcall('EXISTS', keys[5]) == 0 and redis.call('GET', keys[1]) == value then
  redis.call('DEL', keys[1])
  return '1 0 ' .. value
end
return define()(keys, ARGV[2], value) .. value
