-- Deletes KEYS[1] if its value is ARGV[1]. Returns the number of deleted keys.
-- pcall: a raw lock key may have been replaced by a value of another type.
if redis.pcall('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
return redis.call('DEL', KEYS[1])
