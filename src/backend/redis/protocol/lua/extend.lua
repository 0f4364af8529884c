-- Extends the owner's key to at least `ttl`. A key without a TTL stays persistent.
-- Returns '1 0': still held; '0 0': no key; '2 ms': held by another owner; '3 0': no key, and the marker has changed,
-- so the key may have been lost rather than deleted.
local function extend(request, ttl)
  local MISSING = '0 0 '
  local DONE = '1 0 '
  local TAKEN_FORMAT = '2 %.0f '
  local NOT_ADMITTED = '3 0 '
  local AFTER_OWNER_ID = 33
  local DETACHED = '@detached lock'

  local lock, value = request.lock, request.value
  local holder, readers = redis.call('GET', lock), nil
  if request.is_reader then
    holder, readers = reader_functions().view(request, holder)
  end
  -- A snapshot can contain the detached lock that this owner has resumed.
  if not holder or (holder ~= value and string.sub(holder, AFTER_OWNER_ID) == DETACHED) then
    local has_changed = ARGV[2] ~= '-' and request.marker and not request.is_expected
    return has_changed and NOT_ADMITTED or MISSING
  end

  local left = redis.call('PTTL', lock)
  if holder ~= value then
    return string.format(TAKEN_FORMAT, left)
  end
  if readers then
    reader_functions().renew(request, readers, ttl)
  elseif left >= 0 and left < tonumber(ttl) then
    redis.call('PEXPIRE', lock, ttl)
  end
  return DONE
end
