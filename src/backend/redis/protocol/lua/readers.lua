-- What the operations do with a key that readers share. It follows queue.lua, and only defines functions.
--
-- Only its release, its deadline or an operator removes a reader. Unlike a writer, it never offers its vote, so
-- duplicates of its requests are harmless.

-- include reader_list.lua

-- Lists a reader for at least `ttl`. A revoked one stays revoked.
local function keep_reader(readers, value, ttl)
  local stored, deadline = remove_reader(readers, value)
  insert_reader(readers, stored or value, math.max(deadline or 0, readers.now + ttl))
end

-- Stores the readers, and mirrors them. The request's `is_shared` keeps later steps from assuming a single owner.
local function write_readers(request, readers)
  request.is_shared = true
  local text, ttl = store_readers(request.lock, readers)
  if text and mirror then
    mirror_functions().write_entry(mirror, request.lock, {}, text, ttl, 0)
  end
end

-- Returns the key's value as a reader would find it without the others, and the readers if they have the key.
-- A key or reservation from before the reader's downgrade counts as its own.
local function reader_view(request, text)
  local OWNER_ID_LENGTH = 32

  local as_writer = '^(!?' .. string.sub(request.value, 1, OWNER_ID_LENGTH) .. ')@'
  if type(text) == 'string' and string.find(text, as_writer) then
    text = string.gsub(text, as_writer, '%1+@')
  end

  local readers = parse_readers(request.lock, text)
  if not readers then
    return text
  end
  return find_reader(readers, request.value) or false, readers
end

-- Keeps the request's reader in the list for at least `ttl`.
local function renew_reader(request, readers, ttl)
  keep_reader(readers, request.value, ttl)
  write_readers(request, readers)
end

-- Removes the request's reader. Returns true if the key is now free for a hand-off, and has not been written.
local function leave_readers(request, readers)
  remove_reader(readers, request.value)
  if readers.list == '' and not is_closed(readers) then
    return true
  end
  write_readers(request, readers)
  return false
end

local function admits_new_readers(readers)
  local MAX_READER_BYTES = 32768

  return #readers.list < MAX_READER_BYTES and not is_closed(readers)
end

-- Hands a key that readers have to the queued readers ahead of the first live writer. This is a vote, so only `acquire`
-- and `release` may call it, on an admitted node. Returns that writer's entry, or '!' if the queue cannot be read.
local function admit_readers(request)
  local QUEUE_TTL_MS = 5000

  local lock, queue = request.lock, request.queue
  local readers = parse_readers(lock, redis.pcall('GET', lock))
  local time = readers and queue_time(queue)
  if not time then
    return '!'
  end

  -- 1. Take the readers from the queue. A reader's reservation is dropped, because its refill can now join the list.
  local grants, writer = {}, nil
  while not writer and admits_new_readers(readers) do
    local entry = redis.call('ZPOPMIN', queue)[1]
    if not entry then
      break
    end

    local waiter = live_waiter(entry, time)
    if waiter and not string.find(entry, '^!?%x+%+@') then
      writer = entry
      redis.call('ZADD', queue, 0, entry)
      redis.call('PEXPIRE', queue, QUEUE_TTL_MS)
    elseif waiter and string.find(entry, '^%x') and not find_reader(readers, waiter.value) then
      waiter.grant = grant_message(request, waiter)
      if waiter.grant then
        keep_reader(readers, waiter.value, waiter.ttl)
        grants[#grants + 1] = waiter
      end
    end
  end
  if #grants == 0 then
    return writer
  end

  -- 2. List them before any of them can count its vote. Then remove those that have disconnected.
  write_readers(request, readers)
  local has_changed = false
  for _, waiter in ipairs(grants) do
    if not publish_grant(waiter, waiter.grant) then
      remove_reader(readers, waiter.value)
      has_changed = true
    end
  end
  if has_changed then
    write_readers(request, readers)
  end
  return writer
end

-- Whether the owner ID of `value` is smaller, and therefore earlier, than that of `other`. Comparing the strings would
-- depend on the server's locale.
local function precedes(value, other)
  local OWNER_ID_LENGTH = 32

  local at = 1
  while at < OWNER_ID_LENGTH and string.byte(other, at) == string.byte(value, at) do
    at = at + 1
  end
  return string.byte(value, at) < string.byte(other, at)
end

-- Lists the request's reader if readers have the key, and no writer waits ahead of it. Returns whether it is listed.
-- A reader that does not wait has no queue position, so every waiting writer is ahead of it.
local function join_readers(request, ttl, waits)
  local OWNER_ID_LENGTH = 32

  local lock, queue, value = request.lock, request.queue, request.value
  local writer
  if has_queues and redis.call('EXISTS', queue) == 1 then
    local owner = string.sub(value, 1, OWNER_ID_LENGTH)
    redis.pcall('ZREMRANGEBYLEX', queue, '[' .. owner, '(' .. owner .. '~')
    writer = admit_readers(request)
  end

  local readers = parse_readers(lock, redis.pcall('GET', lock))
  if not readers then
    return false
  end

  local stored = find_reader(readers, value)
  local is_behind_writer = writer and not (waits and precedes(value, writer))
  local may_join = not stored and not is_behind_writer and admits_new_readers(readers)
  if stored ~= value and not may_join then
    return false
  end
  renew_reader(request, readers, ttl)
  return true
end

-- Keeps new readers out of the key `text` for as long as a queue entry would.
local function close_readers(request, text)
  local QUEUE_TTL_MS = 5000

  local readers = parse_readers(request.lock, text)
  if readers then
    readers.closed_until = readers.now + QUEUE_TTL_MS
    write_readers(request, readers)
  end
end
