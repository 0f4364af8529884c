-- Raises the fence. Returns {1}.
local function claim(fence_key, token)
  local ACCEPTED = 1

  redis.call('SET', fence_key, token)
  return {ACCEPTED}
end

return refusal(KEYS[1], ARGV[1]) or claim(KEYS[1], ARGV[1])
