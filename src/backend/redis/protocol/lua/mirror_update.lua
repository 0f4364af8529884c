-- Step 5 of lock.lua, whose variables it uses: makes each lock's entry match its key, and copies the max.
local SUCCESS_CODE = '1'
local OWNER_ID_LENGTH = 32
local SWEEP_SIZE = 32
local LAST_SEQUENCE = '4294967296'

-- include mirror_basics.lua

-- After a refill, no request from the holder's time as a waiter may offer a restored vote.
local sequence = operation == 'acquire' and call_number or operation == 'refill' and LAST_SEQUENCE or '0'
local deadline
local updates, released = {}, {}
local sweeps = 0
for i = 3, last do
  local lock, value = KEYS[i], ARGV[i]
  local is_shared = shared and shared[i]
  local has_succeeded = not is_shared and (replies[i] == DONE or string.sub(replies[i], 1, 1) == SUCCESS_CODE)
  if has_succeeded and deletes then
    released[#released + 1] = fields[i]
  elseif has_succeeded and operation ~= 'release' and operation ~= 'raise' then
    if operation == 'detach' or operation == 'undo' then
      value = redis.call('GET', lock)
    elseif operation == 'acquire' and string.sub(value, OWNER_ID_LENGTH, OWNER_ID_LENGTH) == 'f' then
      sweeps = sweeps + 1
    end
    deadline = deadline or string.format('%.0f', now_ms() + call_ttl)
    updates[#updates + 1] = fields[i]
    updates[#updates + 1] = entry_text(stored[i], value, deadline, sequence)
  elseif operation ~= 'raise' then
    local functions = mirror_functions()
    functions.drop_if_stale(mirror, lock, functions.read_entry(mirror, lock))
  end
end

local max = max_copy and redis.pcall('GET', KEYS[2])
if max and (tonumber(max) or 0) > max_copy then
  updates[#updates + 1] = 'max'
  updates[#updates + 1] = max
end
if #updates > 0 then
  force(mirror, 'HSET', mirror, unpack(updates))
end
if #released > 0 then
  redis.call('HDEL', mirror, unpack(released))
end

-- One grant in 16 examines 32 entries, so the sweep outpaces the grants. pcall: the grants stand even if it fails.
if sweeps > 0 then
  pcall(mirror_functions().sweep, mirror, SWEEP_SIZE * sweeps)
end
