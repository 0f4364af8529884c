-- Sets a held lock again on a node that lost it or did not count, and raises the counter to its token.
-- Follows counting.lua.
-- KEYS[1]: the lock's key. ARGV[1]: its value. ARGV[2]: ttl in ms. ARGV[3]: how long the counter stays, in ms.
-- ARGV[4]: the token. Both are 0 for an unfenced lock. KEYS[5]: the lock's queue.
-- If another owner has the key, the reservation '!<value>' is queued, which sorts before every owner ID. A waiter without
-- a quorum hands the key over to it, and the next refill replaces it. A reservation is never a vote.
-- Returns '1 0 owner': set; '2 ms owner': held by another owner.
local counter, max
if ARGV[3] ~= '0' then
  counter, max = counted()
end
local holder, reservation = redis.pcall('GET', KEYS[1]), '!' .. ARGV[1]
if redis.call('EXISTS', KEYS[5]) == 1 then
  redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[' .. reservation, '(' .. reservation .. '~')
end
holder = holder ~= reservation and holder
if holder and holder ~= ARGV[1] then
  local time = redis.pcall('TIME')
  local entry = time[1] and table.concat({reservation, time[1], time[2], ARGV[2], '- 0 0'}, ' ')
  -- ZREMRANGEBYLEX requires all scores to be equal.
  if entry and redis.pcall('ZADD', KEYS[5], 0, entry) == 1 then
    redis.call('PEXPIRE', KEYS[5], 5000)
    nobody_waits = false
  end
  return string.format('2 %.0f %s', redis.call('PTTL', KEYS[1]), to)
end
if counter then
  count_to(math.max(counter, tonumber(ARGV[4])), max, ARGV[3])
end
if holder then
  local left = redis.call('PTTL', KEYS[1])
  if left >= 0 and left < tonumber(ARGV[2]) then
    redis.call('PEXPIRE', KEYS[1], ARGV[2])
  end
else
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end
-- No request from the holder's time as a waiter may offer this vote, even if a hand-over has discarded its sequence
-- number. acquire.lua treats every request as a duplicate while this entry stands alone.
local owner = string.sub(ARGV[1], 1, 32)
redis.pcall('ZREMRANGEBYLEX', KEYS[5], '[' .. owner, '(' .. owner .. '~')
if redis.pcall('ZADD', KEYS[5], 0, owner .. '^ 0 0 0 - 0 0') == 1 then
  redis.call('PEXPIRE', KEYS[5], 5000)
  nobody_waits = false
end
return '1 0 ' .. to
