-- Entry point for one extension. It follows extend.lua.
-- KEYS: the lock and, unless the marker ID is '-', the marker. ARGV: the value, ttl and the marker ID.
-- Returns the operation's reply, followed by the value.
return extend(KEYS, ARGV[3], ARGV[1], ARGV[2]) .. ARGV[1]
