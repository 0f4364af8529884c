-- Entry point for a batch. It follows lock.lua, and runs the operations in order, each as if it were sent alone.
-- KEYS: the marker, the max, each operation's lock, then the counters, then the queues. `extend` has only a lock.
-- ARGV[1]: the batch number.
-- ARGV[2]: the owner IDs, 32 characters each.
-- ARGV[3]: each operation's kind, as one character counting from '0'.
-- ARGV[4]: the epoch.
-- ARGV[5]: '@<identity>'.
-- ARGV[6]: the waiters' channel.
-- From ARGV[7], four per kind: the operation's name and its numeric arguments as in single.lua, padded with 0.
-- Returns the batch number and one line per operation: its reply, '3 0 ' if the node is not admitted, or
-- '5 0  <message>' for an error.

-- Locals are faster than globals.
local KEYS, ARGV, sub, pcall = KEYS, ARGV, string.sub, pcall
local owners, kinds, epoch, identity, channel = ARGV[2], {string.byte(ARGV[3], 1, -1)}, ARGV[4], ARGV[5], ARGV[6]
local marker = redis.pcall('GET', KEYS[1]) or ''
local is_readable = type(marker) ~= 'table'
local is_admitted = is_readable and sub(marker, 1, 48) == epoch
local counter_index = #kinds + 2
local queues = (#KEYS - counter_index) / 2
local batch = {queues_empty = queues > 0 and redis.pcall('EXISTS', unpack(KEYS, counter_index + queues + 1)) == 0}
local keys, replies = {'', KEYS[1], '', KEYS[2], ''}, {ARGV[1]}

for i = 1, #kinds do
  local at = 4 * (kinds[i] - 48) + 7
  local operation, value = ARGV[at], sub(owners, 32 * i - 31, 32 * i) .. identity
  keys[1] = KEYS[i + 2]
  if operation ~= 'extend' then
    counter_index = counter_index + 1
    keys[3], keys[5] = KEYS[counter_index], KEYS[counter_index + queues]
  end

  local ok, reply
  if operation == 'release' then
    ok, reply = pcall(release, keys, epoch, value, marker, batch.queues_empty)
  elseif operation == 'extend' then
    ok, reply = pcall(extend, keys[1], value, ARGV[at + 1])
  elseif not is_readable then
    ok, reply = false, marker
  elseif not is_admitted then
    ok, reply = true, '3 0 '
  elseif operation == 'acquire' then
    ok, reply = pcall(acquire, keys, marker, value, ARGV[at + 1], ARGV[at + 2], ARGV[at + 3], channel, batch)
  elseif operation == 'raise' then
    ok, reply = pcall(raise, keys, value, ARGV[at + 1], ARGV[at + 2])
  elseif operation == 'refill' then
    ok, reply = pcall(refill, keys, value, ARGV[at + 1], ARGV[at + 2], ARGV[at + 3], batch)
  end

  -- A client that was not granted the lock (code '1', byte 49) may be queued now.
  if operation == 'acquire' and not (ok and string.byte(reply) == 49) then
    batch.queues_empty = false
  end
  if not ok then
    local message = type(reply) == 'table' and reply.err or tostring(reply)
    reply = '5 0  ' .. string.gsub(message, '[\r\n]', ' ')
  end
  replies[i + 1] = reply
end
return table.concat(replies, '\n')
