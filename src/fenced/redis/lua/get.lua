-- Raises the fence and reads a string. Returns {1, value or false}, or {-2, type} if the key holds another type.
local function get(fence_key, token, key)
  local ACCEPTED = 1
  local WRONG_TYPE = -2

  local present = redis.call('TYPE', key)['ok']
  if present ~= 'none' and present ~= 'string' then
    return {WRONG_TYPE, present}
  end
  local value = redis.call('GET', key)
  redis.call('SET', fence_key, token)
  return {ACCEPTED, value}
end

return refusal(KEYS[1], ARGV[1]) or get(KEYS[1], ARGV[1], KEYS[2])
