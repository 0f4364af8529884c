-- The swaps between a holder and a detached lock. It follows tokens.lua, and only defines functions.
-- They leave the queue alone. A ticket's owner ID ends in 16 zeros, and every attempt to resume it shares the other
-- 16 digits.

-- Replaces the owner's key with a detached lock whose ID begins with the 32-bit numbers `high` and `low`.
-- Returns '1 0': detached; '0 0': the owner does not have the key.
local function detach(keys, value, keep_for, high, low)
  if redis.call('GET', keys[1]) ~= value then
    return '0 0 '
  end
  redis.call('SET', keys[1], string.format('%08x%08x', high, low) .. string.rep('0', 16) .. DETACHED, 'PX', keep_for)
  return '1 0 '
end

-- Replaces a detached lock with the owner's key. A free key is never taken.
-- Returns '1 token': granted; '2 ms': held by another attempt, which may still undo; '0 0': the ticket has ended here.
local function resume(keys, marker, value, ttl, idle)
  local holder, ticket = redis.call('GET', keys[1]) or '', string.sub(value, 1, 16)
  if holder == value or holder == ticket .. string.rep('0', 16) .. DETACHED then
    local token = next_token(keys, marker, idle)
    if holder ~= value then
      redis.call('SET', keys[1], value, 'PX', ttl)
    end
    return '1 ' .. token .. ' '
  end
  return string.sub(holder, 1, 16) == ticket and string.format('2 %.0f ', redis.call('PTTL', keys[1])) or '0 0 '
end

-- Reverts `resume`. Returns '1 0': detached again; '0 0': the owner does not have the key.
local function undo(keys, value, keep_for)
  if redis.call('GET', keys[1]) ~= value then
    return '0 0 '
  end
  -- After a first write, a server whose memory is full accepts the next.
  redis.call('DEL', keys[1])
  redis.call('SET', keys[1], string.sub(value, 1, 16) .. string.rep('0', 16) .. DETACHED, 'PX', keep_for)
  return '1 0 '
end

