-- The swaps between a holder and a detached lock. It follows tokens.lua, and only defines functions.
-- They leave the queue alone. A ticket's owner ID ends in 16 zeros, and every attempt to resume it shares the other
-- 16 digits.

-- Replaces the owner's key with a detached lock whose ID begins with the 16 digits of `ticket`.
-- Returns '1 0': detached; '0 0': the owner does not have the key.
local function detach(request, keep_for, _, ticket)
  local MISSING = '0 0 '
  local DONE = '1 0 '
  local HALF_ID_LENGTH = 16
  local DETACHED = '@detached lock'

  local lock, value = request.lock, request.value
  if redis.call('GET', lock) ~= value then
    return MISSING
  end

  redis.call('SET', lock, ticket .. string.rep('0', HALF_ID_LENGTH) .. DETACHED, 'PX', keep_for)
  return DONE
end

-- Replaces a detached lock with the owner's key. A free key is never taken.
-- Returns '1 token': granted; '2 ms': held by another attempt, which may still undo; '0 0': the ticket has ended here.
local function resume(request, ttl, idle)
  local MISSING = '0 0 '
  local TOKEN_PREFIX = '1 '
  local TAKEN_FORMAT = '2 %.0f '
  local HALF_ID_LENGTH = 16
  local DETACHED = '@detached lock'

  local lock, value = request.lock, request.value
  local holder = redis.call('GET', lock) or ''
  local ticket = string.sub(value, 1, HALF_ID_LENGTH)
  if holder == value or holder == ticket .. string.rep('0', HALF_ID_LENGTH) .. DETACHED then
    local token = issue_tokens({request.counter_key}, true, idle, request.marker)[1]
    if holder ~= value then
      redis.call('SET', lock, value, 'PX', ttl)
    end
    return TOKEN_PREFIX .. token .. ' '
  end

  if string.sub(holder, 1, HALF_ID_LENGTH) == ticket then
    return string.format(TAKEN_FORMAT, redis.call('PTTL', lock))
  end
  return MISSING
end

-- Reverts `resume`. Returns '1 0': detached again; '0 0': the owner does not have the key.
local function undo(request, keep_for)
  local MISSING = '0 0 '
  local DONE = '1 0 '
  local HALF_ID_LENGTH = 16
  local DETACHED = '@detached lock'

  local lock, value = request.lock, request.value
  if redis.call('GET', lock) ~= value then
    return MISSING
  end

  -- After a first write, a server whose memory is full accepts the next.
  redis.call('DEL', lock)
  local ticket = string.sub(value, 1, HALF_ID_LENGTH)
  redis.call('SET', lock, ticket .. string.rep('0', HALF_ID_LENGTH) .. DETACHED, 'PX', keep_for)
  return DONE
end

