-- Publishes a message and returns the number of receivers, or nil if the ACL forbids it.
local function publish(channel, message)
  return tonumber(redis.pcall('PUBLISH', channel, message))
end
-- Estimates how many of a channel's receivers are pattern subscribers, such as a monitoring tool, from an unused channel
-- with the same prefix and suffix. An unusual pattern can falsify the result, so safety must not depend on it.
local function pattern_subscribers(channel)
  return publish(channel .. string.sub(channel, -1), '') or 0
end
