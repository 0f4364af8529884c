-- The functions that every write to the mirror needs. This file only defines functions.
--
-- The mirror protects locks and job records from eviction. It is a hash without a TTL, so `volatile-*` policies never
-- evict it. Its fields are:
--   id      Random, and new whenever the hash is created. The marker repeats it.
--   max     A copy of the max.
--   cursor  The position of the sweep.
--   =<key>  '<deadline in server milliseconds> <highest sequence number> <value>' of a lock or job record.

local function now_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Writes even if memory is full: the server only refuses a script's first write, and an empty HDEL counts as one.
local function force(mirror, ...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then
    redis.call('HDEL', mirror, '')
    redis.call(...)
  end
end

-- Returns the entry that replaces `old_text`. For the same value, neither the deadline nor the sequence number
-- decreases. Both stay text, because formatting a number is slow.
local function entry_text(old_text, value, deadline, sequence)
  if old_text then
    local old_deadline, old_sequence, old_value = string.match(old_text, '^(%d+) (%d+) (.*)$')
    if old_value == value then
      deadline = old_deadline - deadline > 0 and old_deadline or deadline
      sequence = old_sequence - sequence > 0 and old_sequence or sequence
    end
  end
  return deadline .. ' ' .. sequence .. ' ' .. value
end
