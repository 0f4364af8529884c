-- Prolongs the owner's key to at least the ttl. A key without a ttl keeps none.
-- `PEXPIRE … GT` would need Redis 7.0.
-- KEYS[1]: the lock's key. ARGV[1]: its value. ARGV[2]: ttl in ms.
-- Returns '1 0 owner': still the owner's; '0 0 owner': no such key; '2 ms owner': another's.
local holder = redis.call('GET', KEYS[1])
if not holder then
  return '0 0 ' .. to
end
if holder ~= ARGV[1] then
  return string.format('2 %.0f %s', redis.call('PTTL', KEYS[1]), to)
end
local left = redis.call('PTTL', KEYS[1])
if left >= 0 and left < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return '1 0 ' .. to
