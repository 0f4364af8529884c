-- Entry point for everything but lock operations on a server that can evict.
-- KEYS: the mirror, and then the command's keys. ARGV: the command's name, and then its arguments.

-- include mirror.lua

local commands = {}

-- Moves job records from the mirror back to their keys. Returns whether none is left.
local function drain(mirror)
  local prefix = string.sub(mirror, 1, -#'mirror' - 1)
  local cursor = '0'
  for _ = 1, 4 do
    local keys
    cursor, keys = scan_entries(mirror, cursor, 500, 'unexpired')
    for _, key in ipairs(keys) do
      if string.sub(key, #prefix + 1, #prefix + #'lock:') ~= 'lock:' and key ~= prefix .. 'copying' then
        restore(mirror, key)
        redis.call('HDEL', mirror, '=' .. key)
      end
    end
    if cursor == '0' then
      return true
    end
  end
  return false
end

-- Removes the locks of an abandoned mirror, whose releases it has missed. Job records and the max stay.
local function drop_abandoned_locks(mirror)
  local prefix = string.sub(mirror, 1, -#'mirror' - 1)
  -- Another client may have put the mirror back into use since this one read the marker.
  local marker = redis.call('GET', prefix .. 'marker')
  if not marker or string.find(marker, '\nmirror: ', 1, true) then
    return
  end

  local cursor = '0'
  repeat
    local keys
    cursor, keys = scan_entries(mirror, cursor, 500, 'unexpired')
    for _, key in ipairs(keys) do
      if string.sub(key, #prefix + 1, #prefix + #'lock:') == 'lock:' then
        redis.call('HDEL', mirror, '=' .. key)
      end
    end
  until cursor == '0'
end

-- Gives a new mirror `new_id`, and sweeps. With an empty `new_id`, writes nothing.
-- `mode` is 'drain' if the client is about to abandon the mirror, and 'reuse' if the marker names none.
-- Returns 'mirror <ID or -> <copy of the max> [drained]', 'mirror' if this client cannot use it, or 'mirror unusable'
-- if no client can.
function commands.inspect(mirror, _, new_id, mode)
  local probes = {{'TIME'}, {'HMGET', mirror, 'id'}, {'HSCAN', mirror, 0}}
  if new_id ~= '' then
    -- A server before 7.0 can only check a command by calling it, so the second removes the field of the first.
    probes[4], probes[5] = {'HSET', mirror, '', ''}, {'HDEL', mirror, ''}
  end
  for _, probe in ipairs(probes) do
    local exists, result = pcall(redis.acl_check_cmd or redis.pcall, unpack(probe))
    local message = type(result) == 'table' and result.err or ''
    if not (exists and result) or string.find(message, "can't run") or string.find(message, 'Unknown') then
      return 'mirror'
    end
  end

  -- Some services forbid TIME in scripts although the ACL allows it.
  if not pcall(now_ms) then
    return 'mirror unusable'
  end

  local stored = redis.call('HMGET', mirror, 'id', 'max')
  local is_drained = false
  if new_id ~= '' then
    if not stored[1] then
      if not pcall(force, mirror, 'HSET', mirror, 'id', new_id) then
        return 'mirror'
      end
      stored[1] = new_id
    end
    -- pcall: a server that refuses writes can still be inspected.
    pcall(sweep, mirror, 500)
    if mode == 'reuse' then
      pcall(drop_abandoned_locks, mirror)
    end
    is_drained = mode == 'drain' and select(2, pcall(drain, mirror)) == true
  end
  return table.concat({'mirror', stored[1] or '-', stored[2] or '0', is_drained and 'drained' or ''}, ' ')
end

-- Returns a key's PTTL and value, or '', as if it had not been evicted. Monitoring users call it, so it never writes.
function commands.read(mirror, keys)
  local value = redis.call('GET', keys[1])
  local entry = value and {} or read_entry(mirror, keys[1])
  local left = time_left(entry)
  return {string.format('%.0f', left or redis.call('PTTL', keys[1])), left and entry.value or value or ''}
end

-- As `read`, and mirrors a record that has no entry yet.
function commands.adopt(mirror, keys)
  local reply, entry = commands.read(mirror, keys), read_entry(mirror, keys[1])
  if tonumber(reply[1]) > 0 and entry.value ~= reply[2] then
    -- pcall: a server that refuses writes can still be read.
    pcall(write_entry, mirror, keys[1], entry, reply[2], reply[1], 0)
  end
  return reply
end

function commands.adopt_all(mirror, keys)
  for _, key in ipairs(keys) do
    commands.adopt(mirror, {key})
  end
  return 'OK'
end

-- Sets a job record.
function commands.write(mirror, keys, value, ttl)
  redis.call('SET', keys[1], value, 'PX', ttl)
  write_entry(mirror, keys[1], {}, value, ttl, 0)
  return 'OK'
end

-- As update_record.lua.
function commands.update(mirror, keys, value, ttl, revision)
  local stored = commands.read(mirror, keys)[2]
  if stored ~= value and tonumber(string.match(stored, '^[^ ]* [^ ]* [^ ]* (%d+)') or 0) >= tonumber(revision) then
    return 'stale'
  end
  return commands.write(mirror, keys, value, ttl)
end

-- As copy_record.lua.
function commands.copy(mirror, keys, value, ttl, lock_value, margin)
  local is_locked = restore(mirror, keys[2]).value == lock_value and redis.call('PTTL', keys[2]) > tonumber(margin)
  if is_locked and not restore(mirror, keys[1]).value and redis.call('EXISTS', keys[1]) == 0 then
    commands.write(mirror, keys, value, ttl)
  end
  return 'OK'
end

-- Deletes a key, unless its value and the digest from read_locks.lua differ from `expected`. Returns 1 if it did.
function commands.delete(mirror, keys, expected)
  local entry, value = restore(mirror, keys[1]), redis.pcall('GET', keys[1])
  if expected and (type(value) ~= 'string' or value ~= expected and redis.sha1hex(value) ~= expected) then
    return 0
  end
  local deleted = redis.call('DEL', keys[1])
  drop_if_stale(mirror, keys[1], entry)
  return deleted
end

-- Returns the next cursor, followed by one page of the mirrored keys that start with `prefix`.
function commands.scan(mirror, _, cursor, prefix)
  local next_cursor, unexpired = scan_entries(mirror, cursor, 1000, 'unexpired')
  local reply = {next_cursor}
  for _, key in ipairs(unexpired) do
    if string.sub(key, 1, #prefix) == prefix then
      table.insert(reply, key)
    end
  end
  return reply
end

return commands[ARGV[1]](KEYS[1], {unpack(KEYS, 2)}, unpack(ARGV, 2))
