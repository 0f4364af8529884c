-- Replaces a lock's value and keeps its TTL, so that the holder can neither renew nor release it.
-- KEYS: the lock, and then the mirror if there is one. ARGV: the holder's value, and that of the revoked lock.
-- Returns '1' if the lock is revoked, and otherwise '0'.

-- include mirror.lua

local lock, mirror = KEYS[1], KEYS[2]
local expected, revoked = ARGV[1], ARGV[2]

local entry = mirror and restore(mirror, lock)
-- pcall: a raw lock key may have been replaced by a value of another type.
local value = redis.pcall('GET', lock)
if value == revoked then
  return '1'
end
local left = redis.call('PTTL', lock)
if value ~= expected or left < 0 then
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
