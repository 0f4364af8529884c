-- Raises the counter to a token that another node granted, so that this node vouches for it. Follows counting.lua.
-- KEYS[1]: the lock's key. ARGV[1]: its value. ARGV[2]: the token. ARGV[3]: how long the counter stays, in ms.
-- Returns '1 0 owner': raised; '0 0 owner': not the owner's lock, or a larger token was granted here.
local token, counter, max = tonumber(ARGV[2]), counted()
if redis.call('GET', KEYS[1]) ~= ARGV[1] or counter > token then
  return '0 0 ' .. to
end
count_to(token, max, ARGV[3])
return '1 0 ' .. to
