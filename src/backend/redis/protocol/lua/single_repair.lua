-- Entry point for `raise` and `refill`. `define` returns that function of repair.lua.
-- KEYS: the `keys` of lock.lua. ARGV: the function's other arguments, and the marker ID.
-- Returns the operation's reply, or '3 0 ' if the node is not admitted, followed by the value.
local NOT_ADMITTED = '3 0 '
local MARKER_ID_LENGTH = 48

local value = ARGV[1]
local marker = redis.call('GET', KEYS[2]) or ''
if string.sub(marker, 1, MARKER_ID_LENGTH) ~= ARGV[#ARGV] then
  return NOT_ADMITTED .. value
end
return define()(KEYS, unpack(ARGV, 1, #ARGV - 1)) .. value
