-- Acquires the key. If another owner has it, a waiting owner is queued and any other is refused. A waiter that already
-- has the key offers it to the head of the queue. Follows admitted.lua; counting.lua, hand_over.lua and token.lua follow.
-- A queue entry is '<value of the key> <s> <µs> <ttl> <channel> <number> <idle>', with the node's time. The queue sorts
-- by owner ID, which begins with the time of the first request.
-- KEYS[1]: the lock's key. KEYS[5]: its queue. ARGV[1]: the value of the key. ARGV[2]: ttl in ms. ARGV[3]: how long the
-- counter stays, in ms, or 0 for a lock without a token. ARGV[4]: the number of the owner's question, from 1 on, or 0 if
-- it does not wait. ARGV[5]: the channel of the owner, or '-'.
-- Returns '1 number owner': granted, with the token or 0; '7 ms owner': another's, and the owner will be told;
-- '2 ms owner': another's, and the owner has to ask again. A key without a ttl has -1 ms.
-- pcall: a server whose memory is full can still say that a lock is held.
local set, question = redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]), tonumber(ARGV[4])
local is_granted, holder = set and set.ok
if is_granted and question < 2 and ARGV[3] == '0' then
  return '1 0 ' .. to
end
if set and set.err and redis.call('EXISTS', KEYS[1]) == 0 then
  fail(set.err)
end
-- Only the first execution of a request may offer the key: the client may already count the vote when a duplicate runs.
-- Two entries behind the owner's request identify duplicates. '<owner>_<number>' is the highest sequence number so far,
-- and '<owner>^' shows that one is recorded, because the documented ACL cannot read a sorted set without changing it.
-- Both are dated 1970, so a hand-over of any protocol version skips them.
local may_offer = false
if question > 1 then
  local owner, expired = string.sub(ARGV[1], 1, 32), ' 0 0 0 - 0 0'
  local sequence = string.format('%s_%010.0f', owner, question)
  redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[' .. owner, '(' .. owner .. '^')
  may_offer = redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[' .. owner .. '_', '(' .. sequence) == 1
    or redis.pcall('ZADD', KEYS[5], 0, owner .. '^' .. expired) == 1
  if may_offer then
    redis.pcall('ZADD', KEYS[5], 0, sequence .. expired)
    redis.call('PEXPIRE', KEYS[5], 5000)
    nobody_waits = false
  end
end
if not is_granted and not (set and question < 2) then
  holder = redis.pcall('GET', KEYS[1])
end
if holder == ARGV[1] and not may_offer then
  local left = redis.call('PTTL', KEYS[1])
  if left >= 0 and left < tonumber(ARGV[2]) then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
  end
  is_granted = true
end
if question == 0 and not is_granted then
  return string.format('2 %.0f %s', redis.call('PTTL', KEYS[1]), to)
end
if not is_granted then
  -- pcall: a client without the right to queues asks again.
  local time = redis.pcall('TIME')
  local request = time[1]
    and table.concat({ARGV[1], time[1], time[2], ARGV[2], ARGV[5], ARGV[4], ARGV[3]}, ' ')
  local is_queued = request and redis.pcall('ZADD', KEYS[5], 0, request) == 1
  if is_queued then
    redis.call('PEXPIRE', KEYS[5], 5000)
  end
  if holder ~= ARGV[1] then
    -- Clients of 6befd20, which have no '@' in their keys, hand over to nobody.
    local is_of_today = question == 1 or type(holder) ~= 'string' or string.sub(holder, 33, 33) == '@'
    local will_tell = is_queued and ARGV[5] ~= '-' and is_of_today
    return string.format('%d %.0f %s', will_tell and 7 or 2, redis.call('PTTL', KEYS[1]), to)
  end
end
local released, request = nil, not is_granted and redis.pcall('ZPOPMIN', KEYS[5])[1]
