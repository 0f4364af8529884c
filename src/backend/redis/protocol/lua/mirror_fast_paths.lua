-- Runs the fast paths on a server that can evict, and updates the entries of each group with one command.
-- It follows fast_paths.lua and mirror.lua, and only defines functions. `fields` has the mirror's field for each lock.

-- Acquires locks up to the first that has an entry, because its key may have been evicted.
local function acquire_mirrored(mirror, fields, at, size, done, ttl, idle, sequence)
  local OWNER_ID_LENGTH = 32
  local SWEEP_SIZE = 32

  local entries = redis.call('HMGET', mirror, unpack(fields))
  local limit = 0
  while limit < size and not entries[limit + 1] do
    limit = limit + 1
  end
  if limit == 0 then
    return 0, ''
  end

  local count, lines = run_uncontended('acquire', at, size, done, ttl, idle, sequence, limit)
  if count == 0 then
    return 0, ''
  end

  local start = string.format('%.0f %s ', now_ms() + ttl, sequence)
  local updates = {}
  local sweeps = 0
  for i = 1, count do
    local value = value_of(done + i)
    updates[2 * i - 1] = fields[i]
    updates[2 * i] = start .. value
    if sub(value, OWNER_ID_LENGTH, OWNER_ID_LENGTH) == 'f' then
      sweeps = sweeps + 1
    end
  end

  -- The new entries cannot have expired, so the sweep precedes them. pcall: they are written even if it fails.
  if sweeps > 0 then
    pcall(sweep, mirror, SWEEP_SIZE * sweeps)
  end
  redis.call('HSET', mirror, unpack(updates))
  return count, lines
end

-- Extends locks whose keys exist. As in `write_entry`, an owner keeps its sequence number and a later deadline.
local function extend_mirrored(mirror, fields, at, size, done, ttl)
  local count, lines = extend_owned(at, size, done, ttl)
  if count == 0 then
    return 0, ''
  end

  -- An extension can be repeated, so `execute_mirrored` reports this error for each lock, and the batch continues.
  local has_time, now = pcall(now_ms)
  if not has_time then
    return 0, ''
  end

  local entries = redis.call('HMGET', mirror, unpack(fields))
  local deadline = now + ttl
  local deadline_text = string.format('%.0f', deadline)
  local updates = {}
  for i = 1, count do
    local value = value_of(done + i)
    local old_deadline, sequence, old_value = string.match(entries[i] or '', '^(%d+) (%d+) (.*)$')
    local entry = entries[i]
    if old_value ~= value then
      entry = deadline_text .. ' 0 ' .. value
    elseif tonumber(old_deadline) < deadline then
      entry = deadline_text .. ' ' .. sequence .. ' ' .. value
    end
    updates[2 * i - 1] = fields[i]
    updates[2 * i] = entry
  end
  force(mirror, 'HSET', mirror, unpack(updates))
  return count, lines
end

-- As `run_uncontended`. The mirror is the last key.
local function run_uncontended_mirrored(operation, at, size, done, a, b, c)
  -- A raise changes no lock.
  if operation == 'raise' then
    return run_uncontended(operation, at, size, done, a, b, c)
  end

  local mirror = KEYS[#KEYS]
  local fields = {}
  for i = 1, size do
    fields[i] = '=' .. KEYS[at + i]
  end

  if operation == 'acquire' then
    return acquire_mirrored(mirror, fields, at, size, done, a, b, c)
  elseif operation == 'extend' then
    return extend_mirrored(mirror, fields, at, size, done, a)
  elseif operation ~= 'release' then
    return 0, ''
  end

  local count, lines = release_owned(at, size, done)
  if count > 0 then
    redis.call('HDEL', mirror, unpack(fields, 1, count))
  end
  return count, lines
end

