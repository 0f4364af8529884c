-- Makes the first live waiter of the queue KEYS[1] repeat its request. Returns the number of woken waiters.
-- A hand-off would be a vote, which requires an admitted client. The message has the form of one, but for request 0,
-- which no waiter sends, so none takes it for a vote. lock.lua describes the entries.
local OWNER_ID_LENGTH = 32
local WAITER_TIMEOUT_S = 5

local queue = KEYS[1]
local left = redis.call('PTTL', queue)
if left <= 0 then
  return 0
end
local now = redis.call('TIME')[1]

-- The documented ACL can only read the queue by popping it, so these calls fail first if it could not be restored.
-- The removal precedes them because a server whose memory is full accepts any write after the first.
redis.call('ZREMRANGEBYLEX', queue, '+', '-')
redis.call('PEXPIRE', queue, left)
redis.call('ZADD', queue, 0, '~')
redis.call('ZREMRANGEBYLEX', queue, '[~', '[~')

local function publish(channel, message)
  return tonumber(redis.pcall('PUBLISH', channel, message)) or 0
end

local popped = {}
local woken = 0
while woken == 0 do
  local entry = redis.call('ZPOPMIN', queue)[1]
  if not entry then
    break
  end
  table.insert(popped, entry)
  local waiter, seconds, channel = string.match(entry, '^(%S+) (%d+) %d+ %d+ (.+) %d+ %d+$')
  if waiter and channel ~= '-' and now - seconds < WAITER_TIMEOUT_S then
    -- Pattern subscribers also receive the messages of an unused channel.
    local patterns = publish(channel .. string.sub(channel, -1), '')
    woken = publish(channel, string.sub(waiter, 1, OWNER_ID_LENGTH) .. ' 0 0 0') > patterns and 1 or 0
  end
end

for _, entry in ipairs(popped) do
  redis.call('ZADD', queue, 0, entry)
end
redis.call('PEXPIRE', queue, left)
return woken
