-- Raises the fence and reads a hash field. Returns {1, value or false}, or {-2, type} if the key holds another type.
local function hget(fence_key, token, key, field)
  local ACCEPTED = 1
  local WRONG_TYPE = -2

  local present = redis.call('TYPE', key)['ok']
  if present ~= 'none' and present ~= 'hash' then
    return {WRONG_TYPE, present}
  end
  local value = redis.call('HGET', key, field)
  redis.call('SET', fence_key, token)
  return {ACCEPTED, value}
end

return refusal(KEYS[1], ARGV[1]) or hget(KEYS[1], ARGV[1], KEYS[2], ARGV[2])
