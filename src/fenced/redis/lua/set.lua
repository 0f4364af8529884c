-- Raises the fence and sets a string. Returns {1}, or {-2, type} if the key holds another type.
local function set(fence_key, token, key, value)
  local ACCEPTED = 1
  local WRONG_TYPE = -2

  local present = redis.call('TYPE', key)['ok']
  if present ~= 'none' and present ~= 'string' then
    return {WRONG_TYPE, present}
  end
  redis.call('SET', fence_key, token)
  redis.call('SET', key, value)
  return {ACCEPTED}
end

return refusal(KEYS[1], ARGV[1]) or set(KEYS[1], ARGV[1], KEYS[2], ARGV[2])
