-- Runs the custom script without the fence and token in KEYS and ARGV. Returns {1, result}, its error, or a refusal.
local refused = refusal(KEYS[1], ARGV[1])
if refused then
  return refused
end
redis.call('SET', KEYS[1], ARGV[1])
table.remove(KEYS, 1)
table.remove(ARGV, 1)
local result = (function()
