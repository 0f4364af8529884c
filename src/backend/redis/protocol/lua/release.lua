-- Removes the owner's queue entries and releases its key or reservation. counting.lua and hand_over.lua follow.
-- Without a shebang, so that it runs when memory is full.
-- KEYS[1]: the lock's key. KEYS[2]: the marker. KEYS[5]: the lock's queue. ARGV[1]: the value of the lock's key.
-- Returns '1 0 owner': released; '1 1 owner': released, and protocol v1 waiters were notified;
-- '0 0 owner': no key, or only a reservation; '2 ms owner': held by another owner.
local holder = redis.call('GET', KEYS[1])
-- EXISTS comes first: after any write, a server whose memory is full lets the rest of the command write as well.
local has_queue = not nobody_waits and redis.call('EXISTS', KEYS[5]) == 1
if has_queue then
  -- pcall: a client without queue permissions can still release.
  local owner = string.sub(ARGV[1], 1, 32)
  redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[' .. owner, '(' .. owner .. '~')
  redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[!' .. owner, '(!' .. owner .. '~')
end
local released = '1 0 '
if not holder then
  return '0 0 ' .. to
elseif holder ~= ARGV[1] then
  if holder ~= '!' .. ARGV[1] then
    return string.format('2 %.0f %s', redis.call('PTTL', KEYS[1]), to)
  end
  released = '0 0 '
elseif string.byte(ARGV[1], 32) < 50 then
  -- Protocol v1 waiters are not in the queue, so one release in eight yields to them.
  local channel = KEYS[1] .. '/---'
  local receivers = publish(channel, '0 0 ' .. string.sub(ARGV[1], 1, 32)) or 0
  if receivers > 0 and receivers > pattern_subscribers(channel) then
    redis.call('DEL', KEYS[1])
    return '1 1 ' .. to
  end
end
local request = has_queue and redis.pcall('ZPOPMIN', KEYS[5])[1]
if not request then
  redis.call('DEL', KEYS[1])
  return released .. to
end
marker = marker or redis.pcall('GET', KEYS[2])
-- A node that is not admitted hands over to nobody.
if type(marker) ~= 'string' or string.sub(marker, 1, 48) ~= mark then
  request = nil
end
