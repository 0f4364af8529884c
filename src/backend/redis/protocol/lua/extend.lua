-- Extends the owner's key to at least `ttl`. A key without a TTL stays persistent. PEXPIRE with GT requires Redis 7.0.
-- Returns '1 0': still held; '0 0': no key; '2 ms': held by another owner; '3 0': no key, and the marker has changed,
-- so the key may have been lost rather than deleted.
local function extend(keys, marker_id, value, ttl)
  local lock, marker_key = keys[1], keys[2]
  local holder = redis.call('GET', lock)
  -- A snapshot can contain the detached lock that this owner has resumed.
  if not holder or holder ~= value and string.sub(holder, 33) == DETACHED then
    local marker = marker_id ~= '-' and (redis.pcall('GET', marker_key) or '')
    return type(marker) == 'string' and string.sub(marker, 1, 48) ~= marker_id and '3 0 ' or '0 0 '
  end
  local left = redis.call('PTTL', lock)
  if holder ~= value then
    return string.format('2 %.0f ', left)
  end
  if left >= 0 and left < tonumber(ttl) then
    redis.call('PEXPIRE', lock, ttl)
  end
  return '1 0 '
end
