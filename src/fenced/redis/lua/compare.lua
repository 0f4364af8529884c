-- Functions shared by all fenced scripts. In each entry file, KEYS[1] is the fence and ARGV[1] is the token.
-- Both values are decimal integers up to 2^53 - 1, the limit of Lua's exact integers.
-- Scripts always write the token's original string, because Lua would format 1e14 as "1e+14".
local function is_token(text)
  return string.find(text, '^%d+$') and tonumber(text) <= 9007199254740991
end
-- Returns the server's policy if it can evict a fence, which has no TTL. The ACL need not allow INFO.
local function evicting_policy()
  local memory = tostring(redis.pcall('INFO', 'memory'))
  local policy = string.match(memory, 'maxmemory_policy:(allkeys%S+)')
  -- Some hosted services report no limit, and still evict.
  local is_unlimited = policy and string.find(memory, '\nmaxmemory:0')
    and not string.find(tostring(redis.pcall('INFO', 'stats')), '\nevicted_keys:[1-9]')
  return not is_unlimited and policy
end
-- Compares the token with the fence without writing. Returns nil: accepted; {0, fence}: the token is stale;
-- {-1, type or value}: the fence is invalid; {-3, token}: the token is invalid; {-4, setting}: the fence may have
-- been evicted.
local function refusal(fence_key, token)
  if not is_token(token) then
    return {-3, token}
  end
  local found = redis.call('TYPE', fence_key)['ok']
  if found ~= 'none' and found ~= 'string' then
    return {-1, found}
  end
  -- A missing fence accepts any token.
  local policy = found == 'none' and evicting_policy()
  if policy then
    return {-4, string.format('maxmemory-policy %s', policy)}
  end
  local fence = redis.call('GET', fence_key) or '0'
  if not is_token(fence) then
    return {-1, string.sub(fence, 1, 40)}
  end
  if tonumber(token) < tonumber(fence) then
    return {0, fence}
  end
end
