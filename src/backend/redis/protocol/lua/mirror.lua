-- Maintains the mirror. This file only defines functions.
-- Nothing is evicted while a script runs, so a script restores a key first and then treats it as usual.

-- include mirror_entry.lua

-- Deletes an entry that no longer matches its key. It would otherwise bring back a released lock.
local function drop_if_stale(mirror, key, entry)
  if entry.value and redis.pcall('GET', key) ~= entry.value then
    redis.call('HDEL', mirror, '=' .. key)
    entry.text, entry.value = nil, nil
  end
end

-- Restores an evicted key from its unexpired entry, and returns the entry. An existing key overrules it.
local function restore(mirror, key)
  local entry = read_entry(mirror, key)
  local left = entry.value and redis.call('EXISTS', key) == 0 and time_left(entry)
  if left then
    force(mirror, 'SET', key, entry.value, 'PX', string.format('%.0f', left + 1))
  end
  drop_if_stale(mirror, key, entry)
  return entry
end

-- Mirrors a key, whose current entry is `entry`.
local function write_entry(mirror, key, entry, value, ttl, sequence)
  local deadline = string.format('%.0f', now_ms() + ttl)
  entry.text, entry.value = entry_text(entry.text, value, deadline, sequence), value
  force(mirror, 'HSET', mirror, '=' .. key, entry.text)
end

-- Returns the next cursor, and the keys of one page's entries that are in `state`: 'expired' or 'unexpired'.
local function scan_entries(mirror, cursor, count, state)
  local next_cursor, fields_and_texts = unpack(redis.call('HSCAN', mirror, cursor, 'COUNT', count))
  local now = now_ms()
  local keys = {}
  for i = 1, #fields_and_texts, 2 do
    local deadline = string.match(fields_and_texts[i + 1], '^(%d+) ')
    if deadline and state == (deadline - now < 0 and 'expired' or 'unexpired') then
      table.insert(keys, string.sub(fields_and_texts[i], 2))
    end
  end
  return next_cursor, keys
end

-- Removes the expired entries of one page. Crashed holders and job records leave them behind.
local function sweep(mirror, count)
  local cursor = redis.call('HMGET', mirror, 'cursor')[1] or '0'
  local next_cursor, expired = scan_entries(mirror, cursor, count, 'expired')
  for _, key in ipairs(expired) do
    redis.call('HDEL', mirror, '=' .. key)
  end
  if next_cursor ~= cursor then
    force(mirror, 'HSET', mirror, 'cursor', next_cursor)
  end
end

