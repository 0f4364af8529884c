-- Deletes KEYS[1] if its value, or the digest from read_locks.lua, is ARGV[1]. Returns the number of deleted keys.
-- pcall: a raw lock key may have been replaced by a value of another type.
local value = redis.pcall('GET', KEYS[1])
if type(value) ~= 'string' or value ~= ARGV[1] and redis.sha1hex(value) ~= ARGV[1] then
  return 0
end
return redis.call('DEL', KEYS[1])
