-- Returns 1 if the client may use the channel ARGV[1], and 0 otherwise.
-- Redis before 7.0 can only check PUBLISH, by calling it. Without it, waiters would await messages that never come.
local function allows(...)
  -- pcall: a renamed command raises an error.
  local exists, is_allowed = pcall(redis.acl_check_cmd, ...)
  return exists and is_allowed
end

if not redis.acl_check_cmd then
  return tonumber(redis.pcall('PUBLISH', ARGV[1], '')) and 1 or 0
end
return allows('SUBSCRIBE', ARGV[1]) and allows('PING', ARGV[1]) and allows('PUBLISH', ARGV[1], '') and 1 or 0
