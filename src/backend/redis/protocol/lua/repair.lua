-- Brings a node up to date with a lock that others granted. It follows queue.lua, and only defines functions.

-- Sets the counter, and first raises the max, which replaces a missing counter.
local function write_counter(counter_key, number, max, idle)
  local text = string.format('%.0f', number)
  if number > max then
    redis.call('SET', KEYS[2], text)
  end
  redis.call('SET', counter_key, text, 'PX', idle)
end

-- Raises the counter to a token that another node granted, so that this node confirms it.
-- Returns '1 0': raised; '0 0': the owner does not hold the lock, or this node has granted a larger token.
-- Other readers take tokens while a reader holds the lock, so a larger counter confirms a reader's.
local function raise(request, _, idle, token)
  local MISSING = '0 0 '
  local DONE = '1 0 '

  local lock, counter_key, value = request.lock, request.counter_key, request.value
  local max = read_number(KEYS[2]) or 0
  local counter = read_number(counter_key) or max
  local holder = redis.call('GET', lock)
  if request.is_reader then
    holder = reader_functions().view(request, holder)
  end
  if holder ~= value or (counter > tonumber(token) and not request.is_reader) then
    return MISSING
  end
  write_counter(counter_key, math.max(counter, tonumber(token)), max, idle)
  return DONE
end

-- Restores a held lock on a node that lost it or did not vote, and raises the counter to `token` ('0' if unfenced).
-- If another owner has the key, the reservation '!<value>' is queued, which sorts before every owner ID. A waiter
-- without a quorum hands the key off to it, and the next refill replaces it. A reservation is never a vote.
-- Returns '1 0': set; '2 ms': held by another owner.
local function refill(request, ttl, idle, token)
  local DONE = '1 0 '
  local TAKEN_FORMAT = '2 %.0f '
  local OWNER_ID_LENGTH = 32
  local AFTER_OWNER_ID = 33
  local QUEUE_TTL_MS = 5000
  local DETACHED = '@detached lock'

  local lock, counter_key, queue, value = request.lock, request.counter_key, request.queue, request.value
  local counter, max
  if idle ~= '0' then
    max = read_number(KEYS[2]) or 0
    counter = read_number(counter_key) or max
  end

  local holder, readers = redis.pcall('GET', lock), nil
  if request.is_reader then
    holder, readers = reader_functions().view(request, holder)
  end
  local reservation = '!' .. value
  if redis.call('EXISTS', queue) == 1 then
    redis.pcall('ZREMRANGEBYLEX', queue, '[' .. reservation, '(' .. reservation .. '~')
  end
  -- While a lock has a holder, a detached lock on any node is a leftover.
  if holder == reservation or (type(holder) == 'string' and string.sub(holder, AFTER_OWNER_ID) == DETACHED) then
    holder = false
  end

  if holder and holder ~= value then
    local time = queue_time(queue)
    local entry = time and table.concat({reservation, time[1], time[2], ttl, '- 0 0'}, ' ')
    if entry and redis.pcall('ZADD', queue, 0, entry) == 1 then
      redis.call('PEXPIRE', queue, QUEUE_TTL_MS)
    end
    return string.format(TAKEN_FORMAT, redis.call('PTTL', lock))
  end

  if readers then
    reader_functions().renew(request, readers, ttl)
  elseif not holder then
    -- After a first write, a server whose memory is full accepts the next.
    redis.call('DEL', lock)
  end
  if counter then
    write_counter(counter_key, math.max(counter, tonumber(token)), max, idle)
  end
  if readers then
    return DONE
  elseif holder then
    local left = redis.call('PTTL', lock)
    if left >= 0 and left < tonumber(ttl) then
      redis.call('PEXPIRE', lock, ttl)
    end
  else
    redis.call('SET', lock, value, 'PX', ttl)
  end

  -- No request from the holder's time as a waiter may offer this vote, even if a hand-off has discarded its sequence
  -- number. `acquire` treats every request as a duplicate while this entry stands alone.
  local owner = string.sub(value, 1, OWNER_ID_LENGTH)
  redis.pcall('ZREMRANGEBYLEX', queue, '[' .. owner, '(' .. owner .. '~')
  if redis.pcall('ZADD', queue, 0, owner .. '^ 0 0 0 - 0 0') == 1 then
    redis.call('PEXPIRE', queue, QUEUE_TTL_MS)
  end
  return DONE
end
