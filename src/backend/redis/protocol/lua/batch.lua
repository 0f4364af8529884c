-- Does several operations in one step, in order, each as if it were asked for alone.
-- It follows `to`, `mark`, `marker` and `nobody_waits`, and the function `operation`, which runs a script by its name.
-- KEYS[1]: the marker. KEYS[2]: the max. Then the lock of each operation, and of all but `extend` the counters, and then
-- the queues.
-- ARGV[1]: the number of this command. ARGV[2]: the owner ids, 32 characters each. ARGV[3]: the kind of each operation,
-- a character from '0' on. ARGV[4]: how the marker of an admitted node begins. ARGV[5]: '@<identity>'. ARGV[6]: the
-- channel of waiters. From ARGV[7] on, four for each kind: the script's name, and its arguments after the owner.
-- Returns the number of this command, and a line for each operation: the script's answer without the owner, or
-- '5 0  message' for an error.
-- Lua finds locals faster.
local KEYS, ARGV, sub = KEYS, ARGV, string.sub
marker, mark = redis.pcall('GET', KEYS[1]) or '', ARGV[4]
local is_readable = type(marker) ~= 'table'
local is_admitted = is_readable and sub(marker, 1, 48) == mark
local owners, kinds, called = ARGV[2], {string.byte(ARGV[3], 1, -1)}, ARGV[5]
local keys, args, said = {'', KEYS[1], '', KEYS[2], ''}, {'', '', '', '', ARGV[6]}, {ARGV[1]}
local counter = #kinds + 2
local queues = (#KEYS - counter) / 2
nobody_waits = queues > 0 and redis.pcall('EXISTS', unpack(KEYS, counter + queues + 1)) == 0
for i = 1, #kinds do
  local kind = 4 * (kinds[i] - 48) + 7
  local name, is_allowed = ARGV[kind], true
  keys[1], args[1], args[2] = KEYS[i + 2], sub(owners, 32 * i - 31, 32 * i) .. called, ARGV[kind + 1]
  if name ~= 'extend' then
    counter = counter + 1
    keys[3], keys[5] = KEYS[counter], KEYS[counter + queues]
    args[3], args[4] = ARGV[kind + 2], ARGV[kind + 3]
    is_allowed = is_admitted or name == 'release'
  end
  local is_done, reply
  if is_allowed then
    is_done, reply = pcall(operation, name, keys, args)
  elseif is_readable then
    is_done, reply = true, '3 0 '
  else
    is_done, reply = false, marker
  end
  -- A client that was not granted the lock may wait now.
  nobody_waits = nobody_waits and (name ~= 'acquire' or is_done and string.byte(reply) == 49)
  if not is_done then
    local message = type(reply) == 'table' and reply.err or tostring(reply)
    reply = '5 0  ' .. string.gsub(message, '[\r\n]', ' ')
  end
  said[i + 1] = reply
end
return table.concat(said, '\n')
