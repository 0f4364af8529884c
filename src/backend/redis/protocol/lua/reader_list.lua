-- The value of a key that readers share. This file only defines functions.
--
-- A reader's value is '<owner ID>+@<identity>'. A single reader is stored like any other owner. Several are stored as
-- '<value> <deadline>\t' each, in the order of their deadlines. The key expires at the last one, so that deadline minus
-- the key's TTL is the list's time, and no clock is needed.
--
-- A writer that cannot queue *closes* the list to new readers, by appending the time until which that lasts. If the
-- last reader leaves a closed list, the key becomes `CLOSED`, which any writer may replace.
--
-- The table `readers` has the entries as the text `list`, and the times `now` and `closed_until`. Parsing all entries
-- would be ten times as slow as editing the text.

-- Returns the last deadline of a list, or nil if it is empty, and the text that follows it.
local function last_deadline(text)
  local MAX_TAIL_LENGTH = 34

  local deadline, rest = string.match(string.sub(text, -MAX_TAIL_LENGTH), ' (%d+)\t(%d*)$')
  return tonumber(deadline), rest
end

-- Returns the unexpired readers in `text`, the value of `lock`. Returns nil if it belongs to no readers, or has no TTL.
local function parse_readers(lock, text)
  local OWNER_ID_LENGTH = 32
  local CLOSED = '!closed'

  local first_owner = type(text) == 'string' and string.match(text, '^(%x+)%+@') or ''
  local left = (text == CLOSED or #first_owner == OWNER_ID_LENGTH) and redis.call('PTTL', lock)
  if not left or left < 0 then
    return nil
  elseif text == CLOSED then
    return {list = '', now = 0, closed_until = left}
  end

  local last, closed_until = last_deadline(text)
  if not last then
    return {list = text .. string.format(' %.0f\t', left), now = 0, closed_until = 0}
  end

  -- The TTL grows if the server's clock is set back. A negative time would give a deadline that no pattern matches.
  local now = math.max(last - left, 0)
  local first = 1
  for deadline, rest in string.gmatch(text, ' (%d+)\t()') do
    if tonumber(deadline) >= now then
      break
    end
    first = rest
  end
  local is_unchanged = first == 1 and closed_until == ''
  local list = is_unchanged and text or string.sub(text, first, #text - #closed_until)
  return {list = list, now = now, closed_until = tonumber(closed_until) or 0}
end

-- Returns the stored value of the reader that has the owner ID of `value`, its deadline, and its entry's bounds.
local function find_reader(readers, value)
  local OWNER_ID_LENGTH = 32

  -- An identity can contain an owner ID, but no tab.
  local owner, list = string.sub(value, 1, OWNER_ID_LENGTH), readers.list
  local before = string.sub(list, 1, OWNER_ID_LENGTH) == owner and 0 or string.find(list, '\t' .. owner, 1, true)
  if before then
    local stored, deadline, after = string.match(list, '^([^\t]+) (%d+)\t()', before + 1)
    return stored, tonumber(deadline), before, after
  end
end

-- Removes the reader that has the owner ID of `value`. Returns its stored value and its deadline, if it was listed.
local function remove_reader(readers, value)
  local stored, deadline, before, after = find_reader(readers, value)
  if stored then
    readers.list = string.sub(readers.list, 1, before) .. string.sub(readers.list, after)
  end
  return stored, deadline
end

local function insert_reader(readers, value, deadline)
  local list = readers.list
  local entry = value .. string.format(' %.0f\t', deadline)
  if deadline >= (last_deadline(list) or 0) then
    readers.list = list .. entry
    return
  end

  for at, other in string.gmatch(list, '()[^\t]+ (%d+)\t') do
    if tonumber(other) > deadline then
      readers.list = string.sub(list, 1, at - 1) .. entry .. string.sub(list, at)
      return
    end
  end
end

local function is_closed(readers)
  return readers.closed_until > readers.now
end

-- Stores all readers in one command, so that an error leaves either the old list or the new one. Returns the key's
-- value and TTL, unless it was deleted.
local function store_readers(lock, readers)
  local CLOSED = '!closed'

  local text, deadline = readers.list, last_deadline(readers.list)
  if not deadline and not is_closed(readers) then
    redis.call('DEL', lock)
    return nil
  elseif not deadline then
    text, deadline = CLOSED, readers.closed_until
  elseif is_closed(readers) then
    text = text .. string.format('%.0f', readers.closed_until)
  elseif string.find(text, '\t', 1, true) == #text then
    text = string.match(text, '^(.+) %d+\t$')
  end

  -- A key with 0 ms left still exists, but SET refuses that TTL.
  local ttl = string.format('%.0f', math.max(deadline - readers.now, 1))
  if not redis.pcall('SET', lock, text, 'PX', ttl).ok then
    -- After a first write, a server whose memory is full accepts the next. This one changes nothing.
    redis.call('PEXPIRE', lock, string.format('%.0f', redis.call('PTTL', lock) + 1))
    redis.call('SET', lock, text, 'PX', ttl)
  end
  return text, ttl
end
