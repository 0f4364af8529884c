-- Publishes a message and returns the number of clients subscribed to exactly this channel, or nil if the ACL forbids it.
-- PUBLISH also counts pattern subscribers, such as a monitoring tool. A channel that no client uses has only those.
local function publish(channel, message)
  local receivers = tonumber(redis.pcall('PUBLISH', channel, message))
  if receivers and receivers > 0 then
    return receivers - (tonumber(redis.pcall('PUBLISH', channel .. '-', '')) or 0)
  end
  return receivers
end
