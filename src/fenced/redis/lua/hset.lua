-- Raises the fence and sets a hash field. Returns {1}, or {-2, type} if the key holds another type.
local function hset(fence_key, token, key, field, value)
  local ACCEPTED = 1
  local WRONG_TYPE = -2

  local present = redis.call('TYPE', key)['ok']
  if present ~= 'none' and present ~= 'hash' then
    return {WRONG_TYPE, present}
  end
  redis.call('SET', fence_key, token)
  redis.call('HSET', key, field, value)
  return {ACCEPTED}
end

return refusal(KEYS[1], ARGV[1]) or hset(KEYS[1], ARGV[1], KEYS[2], ARGV[2], ARGV[3])
