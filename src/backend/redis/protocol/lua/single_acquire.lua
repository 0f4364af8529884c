-- Entry point for one acquisition. `define` returns the function of acquire.lua.
-- KEYS: the `keys` of lock.lua.
-- ARGV: the value, ttl, idle, the sequence number, the channel, '1' if the fleet has only this node, and the marker ID.
-- Returns the operation's reply, or '3 0 ' if the node is not admitted, followed by the value.
local keys, args, redis = KEYS, ARGV, redis
local value, ttl, idle, sequence = args[1], args[2], args[3], args[4]
local marker = redis.call('GET', keys[2]) or ''
if string.sub(marker, 1, 48) ~= args[7] then
  return '3 0 ' .. value
end

-- The shortcut for a first request and a free lock without a queue or a counter. It leaves all errors to `acquire`.
if (sequence == '1' or sequence == '0') and redis.pcall('EXISTS', keys[3], keys[5]) == 0 then
  local created = redis.pcall('SET', keys[1], value, 'NX', 'PX', ttl)
  if created and created.ok then
    if idle == '0' then
      return '1 0 ' .. value
    end
    local floor = tonumber(string.match(marker, '\nfloor: (%d+)', string.find(marker, '\nfloor: ', 1, true)))
    local max = tonumber(redis.pcall('GET', keys[4]))
    local token = max and floor and max >= floor and max < 9007199254740991 and max % 1 == 0
      and string.format('%.0f', max + 1)
    -- As in fast_paths.lua, a fleet of one node creates no counter.
    if token and redis.pcall('SET', keys[4], token).ok
      and (args[6] == '1' or redis.pcall('SET', keys[3], token .. '.0', 'PX', idle).ok) then
      return '1 ' .. token .. ' ' .. value
    end
    redis.call('DEL', keys[1])
  end
end
return define()(keys, marker, value, ttl, idle, sequence, args[5]) .. value
