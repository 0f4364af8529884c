-- The end of a grant with a token: the lock gets its number, or is given back. Follows counting.lua.
-- ARGV[3]: how long the counter stays, in ms.
-- Returns '1 number owner': granted.
local is_counted, token = pcall(next_number, ARGV[3])
if not is_counted then
  redis.call('DEL', KEYS[1])
  fail(token)
end
return '1 ' .. token .. ' ' .. to
