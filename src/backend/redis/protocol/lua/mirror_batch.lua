-- Entry point for all lock operations on a server that can evict. It follows mirror_fast_paths.lua.
-- KEYS: those of batch.lua, and then the mirror. It replaces the marker and the max in a batch of extensions without
-- a marker ID, because a slot migration may have moved those.
local mirror, max_key = KEYS[#KEYS], KEYS[2]
local stored = redis.call('HMGET', mirror, 'id', 'max')

-- A mirror with another ID has lost entries. The node must then behave as if it had lost its marker.
local id_line = is_readable and string.find(marker, '\nmirror: ', 1, true)
local expected_id = id_line and string.match(marker, '\nmirror: (%x+)', id_line)
if expected_id and expected_id ~= stored[1] then
  marker = ''
  is_admitted = false
  -- `extend` reads the marker itself, so it gets an ID that matches none.
  if marker_id ~= '-' then
    marker_id = '?'
  end
end

-- An `allkeys-*` policy can evict the max, and mark.lua can then recreate it too low.
local max_copy = max_key ~= mirror and tonumber(stored[2]) or 0
if max_copy > (tonumber(redis.pcall('GET', max_key)) or 0) then
  force(mirror, 'SET', max_key, stored[2])
end

-- As `execute`, but first restores an evicted lock, and afterwards updates its entry.
local function execute_mirrored(operation, keys, value, a, b, c)
  local SUCCESS_CODE = '1'
  local OWNER_ID_LENGTH = 32
  local SWEEP_SIZE = 32

  local lock = keys[1]
  local entry = restore(mirror, lock)
  -- A leading zero marks the requests that this script queues. Other waiters would never delete their entry.
  function keys.on_hand_off(waiter, ttl, sequence)
    if string.find(sequence, '^0.') then
      write_entry(mirror, lock, entry, waiter, ttl, tonumber(sequence))
    end
  end

  local sequence = 0
  if operation == 'refill' then
    -- No request from the holder's time as a waiter may offer a restored vote.
    sequence = 2 ^ 32
  elseif operation == 'acquire' then
    sequence = tonumber(c)
    if sequence > 0 then
      -- The queue that identifies duplicates may have been evicted. A first request never offers the vote.
      local is_duplicate = entry.value == value and sequence <= entry.sequence
      c = is_duplicate and '01' or '0' .. c
    end
  end

  local reply = execute(operation, keys, value, a, b, c)
  if operation ~= 'release' and operation ~= 'raise' and string.sub(reply, 1, 1) == SUCCESS_CODE then
    local is_detached = operation == 'detach' or operation == 'undo'
    local new_value = is_detached and redis.call('GET', lock) or value
    local ttl = a
    write_entry(mirror, lock, entry, new_value, ttl, sequence)
    -- One grant in 16 examines 32 entries, so the sweep outpaces the grants.
    if operation == 'acquire' and string.sub(value, OWNER_ID_LENGTH, OWNER_ID_LENGTH) == 'f' then
      sweep(mirror, SWEEP_SIZE)
    end
  else
    drop_if_stale(mirror, lock, entry)
  end
  return reply
end

local replies = run_batch(function(...)
  return reply_of(pcall(execute_mirrored, ...))
end, run_uncontended_mirrored)

local max = redis.pcall('GET', max_key)
if (tonumber(max) or 0) > max_copy then
  force(mirror, 'HSET', mirror, 'max', max)
end
return replies
