-- Counts the receivers of notifications. This file only defines functions.

-- Estimates how many of a channel's receivers are pattern subscribers, such as a monitoring tool, from an unused
-- channel with the same prefix and suffix. An unusual pattern can falsify the result, so safety must not depend on it.
-- PUBLISH always uses pcall, because the ACL may forbid it.
local function pattern_subscribers(channel)
  return tonumber(redis.pcall('PUBLISH', channel .. string.sub(channel, -1), '')) or 0
end

-- Protocol v1 waiters are not in the queue, so one release in eight notifies them. Returns whether there were any.
-- They never use raw keys, which are shorter than their queue's key and would put the channel outside the prefix.
local function yield_to_v1(lock, queue, value)
  local OWNER_ID_LENGTH = 32
  local ASCII_TWO = 50

  -- Only an owner ID that ends in 0 or 1 yields.
  if string.byte(value, OWNER_ID_LENGTH) >= ASCII_TWO or #lock ~= #queue then
    return false
  end

  local V1_RELEASED_PREFIX = '0 0 '
  local channel = lock .. '/---'
  local message = V1_RELEASED_PREFIX .. string.sub(value, 1, OWNER_ID_LENGTH)
  local receivers = tonumber(redis.pcall('PUBLISH', channel, message)) or 0
  return receivers > 0 and receivers > pattern_subscribers(channel)
end
