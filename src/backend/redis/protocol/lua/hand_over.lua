-- Gives the owner's lock to the first waiter that is there. Follows counting.lua, and acquire.lua or release.lua, which
-- set `request`, the first in the queue, and `released`, the reply to a release, or nil if the owner wants the lock.
-- Publishes '<owner id> <number of the question> <µs since then> <token or 0>'.
while request do
  local whose, seconds, micros, ttl, channel, question, idle =
    string.match(request, '^(%S+) (%S+) (%S+) (%S+) (%S+) (%S+) (%S+)$')
  if whose ~= ARGV[1] then
    local time = redis.call('TIME')
    -- A client that has not asked again for 5 s is frozen.
    local is_counted, token = time[1] - seconds < 5, '0'
    if is_counted and channel ~= '-' then
      -- Skips a disconnected waiter before the grant is published. A grant that has any receiver must stand.
      local patterns = pattern_subscribers(channel)
      is_counted = patterns == 0 or publish(channel, '') ~= patterns
    end
    if is_counted and idle ~= '0' then
      is_counted, token = pcall(next_number, idle)
    end
    if is_counted then
      redis.call('SET', KEYS[1], whose, 'PX', ttl)
      local since = (time[1] - seconds) * 1000000 + time[2] - micros
      local told = string.sub(whose, 1, 32) .. ' ' .. question .. ' ' .. since .. ' ' .. token
      if channel == '-' or publish(channel, told) ~= 0 then
        return (released or '7 ' .. ttl .. ' ') .. to
      end
    end
  elseif not released then
    break
  end
  request = redis.pcall('ZPOPMIN', KEYS[5])[1]
end
if released then
  redis.call('DEL', KEYS[1])
  return released .. to
end
if not is_granted then
  -- The owner keeps the lock, for the whole ttl again.
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
if ARGV[3] == '0' then
  return '1 0 ' .. to
end
