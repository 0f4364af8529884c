-- Entry point for all lock operations on a server that can evict. It follows mirror.lua, batch.lua and fast_paths.lua.
-- KEYS: those of batch.lua, and then the mirror. It replaces the marker and the max in a batch of extensions without
-- a marker ID, because a slot migration may have moved those.
local mirror, max_key = KEYS[#KEYS], KEYS[2]
local stored = redis.call('HMGET', mirror, 'id', 'max')

-- A mirror with another ID has lost entries. The node must then behave as if it had lost its marker.
local id_line = is_readable and string.find(marker, '\nmirror: ', 1, true)
local expected_id = id_line and string.match(marker, '\nmirror: (%x+)', id_line)
if expected_id and expected_id ~= stored[1] then
  marker, is_admitted, marker_id = '', false, marker_id == '-' and marker_id or '?'
end

-- An `allkeys-*` policy can evict the max, and mark.lua can then recreate it too low.
local max_copy = max_key ~= mirror and tonumber(stored[2]) or 0
if max_copy > (tonumber(redis.pcall('GET', max_key)) or 0) then
  force(mirror, 'SET', max_key, stored[2])
end

local function execute_mirrored(operation, keys, value, a, b, c)
  local lock = keys[1]
  local entry = restore(mirror, lock)
  -- A leading zero marks the requests that this script queues. Other waiters would never delete their entry.
  function keys.on_hand_off(waiter, ttl, sequence)
    if string.find(sequence, '^0.') then
      write_entry(mirror, lock, entry, waiter, ttl, tonumber(sequence))
    end
  end
  -- No request from the holder's time as a waiter may offer a restored vote.
  local sequence = operation == 'acquire' and tonumber(c) or operation == 'refill' and 2 ^ 32 or 0
  if operation == 'acquire' and sequence > 0 then
    -- The queue that identifies duplicates may have been evicted. A first request never offers the vote.
    c = entry.value == value and sequence <= entry.sequence and '01' or '0' .. c
  end

  local reply = execute(operation, keys, value, a, b, c)
  if operation ~= 'release' and operation ~= 'raise' and string.sub(reply, 1, 1) == '1' then
    local is_detached = operation == 'detach' or operation == 'undo'
    write_entry(mirror, lock, entry, is_detached and redis.call('GET', lock) or value, a, sequence)
    -- One grant in 16 examines 32 entries, so the sweep outpaces the grants.
    if operation == 'acquire' and string.sub(value, 32, 32) == 'f' then
      sweep(mirror, 32)
    end
  else
    drop_if_stale(mirror, lock, entry)
  end
  return reply
end

-- Runs a fast path and updates its entries. A lock with an entry may have been evicted, so it is not acquired here.
local function run_uncontended_mirrored(operation, at, size, done, ttl, idle, sequence)
  if operation ~= 'acquire' and operation ~= 'release' then
    return 0, ''
  end
  local fields, limit = {}, 0
  for i = 1, size do
    fields[i] = '=' .. KEYS[at + i]
  end
  if operation == 'acquire' then
    local entries = redis.call('HMGET', mirror, unpack(fields))
    while limit < size and not entries[limit + 1] do
      limit = limit + 1
    end
    if limit == 0 then
      return 0, ''
    end
  end

  local count, lines = run_uncontended(operation, at, size, done, ttl, idle, sequence, limit)
  if count > 0 and operation == 'release' then
    redis.call('HDEL', mirror, unpack(fields, 1, count))
  elseif count > 0 then
    local start, entries, sweeps = string.format('%.0f %s ', now_ms() + ttl, sequence), {}, 0
    for i = 1, count do
      local value = value_of(done + i)
      entries[2 * i - 1], entries[2 * i] = fields[i], start .. value
      sweeps = sweeps + (sub(value, 32, 32) == 'f' and 1 or 0)
    end
    redis.call('HSET', mirror, unpack(entries))
    if sweeps > 0 then
      sweep(mirror, 32 * sweeps)
    end
  end
  return count, lines
end

local replies = run_batch(function(...)
  return reply_of(pcall(execute_mirrored, ...))
end, run_uncontended_mirrored)
local max = redis.pcall('GET', max_key)
if (tonumber(max) or 0) > max_copy then
  force(mirror, 'HSET', mirror, 'max', max)
end
return replies
