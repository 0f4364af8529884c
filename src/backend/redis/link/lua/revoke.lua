-- Replaces a holder's value and keeps its TTL, so that the holder can neither renew nor release it.
-- KEYS: the lock, and then the mirror if there is one.
-- ARGV: the holder's value as a writer, and that of the revoked lock. If the second is empty, a reader is removed.
-- Returns '1' if the holder is revoked or removed, and otherwise '0'.
local OWNER_ID_LENGTH = 32
local REVOKED_READER = '+@revoked lock'

-- include mirror.lua
-- include reader_list.lua

local lock, mirror = KEYS[1], KEYS[2]
local expected, revoked = ARGV[1], ARGV[2]

local entry = mirror and restore(mirror, lock)
-- pcall: a raw lock key may have been replaced by a value of another type.
local value = redis.pcall('GET', lock)

local readers = parse_readers(lock, value)
if readers then
  local stored, deadline = remove_reader(readers, expected)
  if not stored then
    return '0'
  elseif revoked ~= '' then
    -- A revoked reader keeps its ID, so that it cannot join the others again.
    insert_reader(readers, string.sub(stored, 1, OWNER_ID_LENGTH) .. REVOKED_READER, deadline)
  end

  local text, ttl = store_readers(lock, readers)
  if mirror and text then
    write_entry(mirror, lock, {}, text, ttl, 0)
  elseif mirror then
    drop_if_stale(mirror, lock, entry)
  end
  return '1'
end

if value == revoked then
  return '1'
end
local left = redis.call('PTTL', lock)
if value ~= expected or left < 0 or revoked == '' then
  return '0'
end

-- A key with 0 ms left still exists, but SET refuses that TTL.
local ttl = string.format('%.0f', left + 1)
-- This changes nothing. After a first write, a server whose memory is full accepts the next.
redis.call('PEXPIRE', lock, ttl)
redis.call('SET', lock, revoked, 'PX', ttl)
if mirror then
  write_entry(mirror, lock, entry, revoked, ttl, 0)
end
return '1'
