-- Entry point for one acquisition. `define` returns the function of acquire.lua.
-- KEYS: the `keys` of lock.lua.
-- ARGV: the value, ttl, idle, the sequence number, the channel, '1' if the fleet has only this node, and the marker ID.
-- Returns the operation's reply, or '3 0 ' if the node is not admitted, followed by the value.
local NOT_ADMITTED = '3 0 '
local MARKER_ID_LENGTH = 48

local keys, args, redis = KEYS, ARGV, redis
local marker_key = keys[2]
local value, marker_id = args[1], args[7]
local marker = redis.call('GET', marker_key) or ''
if string.sub(marker, 1, MARKER_ID_LENGTH) ~= marker_id then
  return NOT_ADMITTED .. value
end

local lock, counter_key, queue = keys[1], keys[3], keys[5]
local ttl, idle, sequence = args[2], args[3], args[4]

-- The shortcut for a first request and a free lock without a queue or a counter. It leaves all errors to `acquire`.
if (sequence == '1' or sequence == '0') and redis.pcall('EXISTS', counter_key, queue) == 0 then
  local created = redis.pcall('SET', lock, value, 'NX', 'PX', ttl)
  if created and created.ok then
    if idle == '0' then
      local DONE = '1 0 '
      return DONE .. value
    end

    local TOKEN_PREFIX = '1 '
    local MAX_TOKEN = 9007199254740991

    local max_key = keys[4]
    local floor = tonumber(string.match(marker, '\nfloor: (%d+)', string.find(marker, '\nfloor: ', 1, true)))
    local max = tonumber(redis.pcall('GET', max_key))
    if max and floor and max >= floor and max < MAX_TOKEN and max % 1 == 0 then
      local token = string.format('%.0f', max + 1)
      if redis.pcall('SET', max_key, token).ok then
        -- As in fast_paths.lua, a fleet of one node creates no counter.
        local is_single_node = args[6] == '1'
        if is_single_node or redis.pcall('SET', counter_key, token .. '.0', 'PX', idle).ok then
          return TOKEN_PREFIX .. token .. ' ' .. value
        end
      end
    end
    redis.call('DEL', lock)
  end
end

local channel = args[5]
return define()(keys, marker, value, ttl, idle, sequence, channel) .. value
