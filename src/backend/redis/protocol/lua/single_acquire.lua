-- Entry point for one acquisition. It follows acquire_free.lua, and `define` returns the function of acquire.lua.
-- KEYS: the `keys` of lock.lua.
-- ARGV: the value, ttl, idle, the sequence number, the channel, '1' if the fleet has only this node, and the marker ID.
-- Returns the operation's reply, or '3 0 ' if the node is not admitted, followed by the value.
local TOKEN_PREFIX = '1 '
local NOT_ADMITTED = '3 0 '
local MARKER_ID_LENGTH = 48

local keys, args = KEYS, ARGV
local marker_key = keys[2]
local value, marker_id = args[1], args[7]
local marker = redis.call('GET', marker_key) or ''
if string.sub(marker, 1, MARKER_ID_LENGTH) ~= marker_id then
  return NOT_ADMITTED .. value
end

local ttl, idle, sequence = args[2], args[3], args[4]
if sequence == '1' or sequence == '0' then
  local lock, counter_key, max_key, queue = keys[1], keys[3], keys[4], keys[5]
  local is_single_node = args[6] == '1'
  local token = acquire_free(lock, counter_key, queue, max_key, nil, marker, value, ttl, idle, is_single_node)
  if token then
    return TOKEN_PREFIX .. token .. ' ' .. value
  end
end

local channel = args[5]
return define()(keys, marker, value, ttl, idle, sequence, channel) .. value
