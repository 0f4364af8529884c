-- Reads many keys with few commands, as if none had been evicted. It never writes.
-- KEYS: the keys, and then the mirror if there is one. ARGV: the number of keys, and 'ttl' or ''.
-- Returns that number, followed by the position, the PTTL and the value of each key that is a string. Without 'ttl',
-- the PTTL may be -1.
local count, wants_ttl = tonumber(ARGV[1]), ARGV[2] == 'ttl'

-- Most pauses, triggers and watched locks do not exist, so one EXISTS often saves a whole group of GETs.
local function get_each()
  local values = {}
  for first = 1, count, 50 do
    local last = math.min(first + 49, count)
    if redis.call('EXISTS', unpack(KEYS, first, last)) > 0 then
      for i = first, last do
        local value = redis.pcall('GET', KEYS[i])
        if type(value) ~= 'table' then
          values[i] = value
        elseif not string.find(value.err, 'WRONGTYPE') then
          error(value)
        end
      end
    end
  end
  return values
end

-- The ACL need not allow MGET; checking that first keeps the ACL log clean.
local function get_all()
  local exists, is_allowed = pcall(redis.acl_check_cmd, 'MGET', KEYS[1])
  local may_try = exists and is_allowed or not redis.acl_check_cmd
  local values = may_try and redis.pcall('MGET', unpack(KEYS, 1, count))
  return values and not values.err and values or get_each()
end

local reply, values, missing, fields = {ARGV[1]}, get_all(), {}, {}

local function add(position, ttl, value)
  local at = #reply
  reply[at + 1], reply[at + 2], reply[at + 3] = tostring(position), string.format('%.0f', ttl), value
end

for i = 1, count do
  if values[i] then
    add(i, wants_ttl and redis.call('PTTL', KEYS[i]) or -1, values[i])
  elseif #KEYS > count then
    missing[#missing + 1], fields[#fields + 1] = i, '=' .. KEYS[i]
  end
end

-- mirror_basics.lua describes the entries.
if #missing > 0 then
  local time, copies = redis.call('TIME'), redis.call('HMGET', KEYS[#KEYS], unpack(fields))
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  for i, position in ipairs(missing) do
    local deadline, value = string.match(copies[i] or '', '^(%d+) %d+ (.*)$')
    if deadline and tonumber(deadline) >= now then
      add(position, deadline - now, value)
    end
  end
end
return reply
