-- Raises the fence. Returns {1}.
local function claim(fence_key, token)
  redis.call('SET', fence_key, token)
  return {1}
end

return refusal(KEYS[1], ARGV[1]) or claim(KEYS[1], ARGV[1])
