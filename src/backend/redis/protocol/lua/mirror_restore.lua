-- Step 3 of lock.lua, whose variables it uses. Sets those that the later steps need on a server that can evict.

-- Uncontended calls need none of these functions, so they are only defined on demand.
function mirror_functions()
  -- include mirror.lua
  return {
    force = force, read_entry = read_entry, write_entry = write_entry, drop_if_stale = drop_if_stale,
    restore = restore, sweep = sweep,
  }
end

-- Lock i has the field fields[i], and the entry stored[i]. Deleting entries needs no read.
fields = {'id', 'max', false}
for i = 3, last do
  fields[i] = '=' .. KEYS[i]
end
stored = (answered < count or not deletes) and redis.call('HMGET', mirror, unpack(fields))

for i = 3, last do
  if not replies[i] and stored[i] and redis.call('EXISTS', KEYS[i]) == 0 then
    stored[i] = mirror_functions().restore(mirror, KEYS[i]).text
  end
end

-- An `allkeys-*` policy can evict the max, and mark.lua can then recreate it too low.
if answered < count and operation ~= 'extend' then
  max_copy = tonumber(stored[2]) or 0
  if stored[2] and max_copy > (tonumber(redis.pcall('GET', KEYS[2])) or 0) then
    mirror_functions().force(mirror, 'SET', KEYS[2], stored[2])
  end
end
