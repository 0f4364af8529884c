-- The acquisition. It follows queue.lua, and only defines functions.

-- Replaces a key that a waiter has just taken with the holder's reservation, if there is one. Otherwise a series of
-- waiters that die before they offer the key could keep it from the holder. Returns whether it was replaced.
local function install_reservation(lock, queue)
  -- The temporary entry '"' sorts between reservations and owner IDs, so that no other entry is popped.
  local time = queue_time(queue)
  if not time or redis.pcall('ZADD', queue, 0, '"') ~= 1 then
    return false
  end
  local reservation, seconds, ttl = string.match(redis.pcall('ZPOPMIN', queue)[1] or '', '^(!%S+) (%d+) %d+ (%d+) ')
  redis.call('ZREMRANGEBYLEX', queue, '["', '["')
  return reservation and time[1] - seconds < 5 and redis.call('SET', lock, reservation, 'PX', ttl)
end

-- Acquires the key. If another owner has it, a waiting owner is queued and any other is refused. A waiter that already
-- has the key offers it to the head of the queue.
-- `sequence_text` numbers the owner's requests from 1, or is '0' if the owner does not wait. `channel` is the owner's
-- notification channel, or '-'.
-- Returns '1 token': granted, with 0 for an unfenced lock; '7 ms': held by another owner, and the waiter will be
-- notified; '2 ms': held by another owner, and the client must retry; '8 ms/rival': this owner does not wait, and a
-- later one has the key. `rival` is the random half of that owner's ID.
local function acquire(keys, marker, value, ttl, idle, sequence_text, channel)
  local lock, queue, sequence = keys[1], keys[5], tonumber(sequence_text)
  -- pcall: a server whose memory is full can still report that a lock is held.
  local set = redis.pcall('SET', lock, value, 'NX', 'PX', ttl)
  local is_granted = set and set.ok
  if is_granted and sequence > 0 and redis.call('EXISTS', queue) == 1 and install_reservation(lock, queue) then
    set, is_granted = false, false
  end
  if is_granted and sequence < 2 and idle == '0' then
    return '1 0 '
  end
  if set and set.err and redis.call('EXISTS', lock) == 0 then
    fail(set.err)
  end

  -- Only the first execution of a request may offer the key: the client may already count the vote when a duplicate
  -- runs. Two entries behind the owner's request identify duplicates. '<owner>_<number>' is the highest sequence number
  -- so far, and '<owner>^' shows that one is recorded, because the documented ACL cannot read a sorted set without
  -- changing it. Both are dated 1970, so a hand-off of any protocol version skips them.
  local may_offer, time = false, (sequence > 1 or sequence == 1 and not is_granted) and queue_time(queue)
  if time and sequence > 1 then
    local owner, expired = string.sub(value, 1, 32), ' 0 0 0 - 0 0'
    local record = string.format('%s_%010.0f', owner, sequence)
    redis.pcall('ZREMRANGEBYLEX', queue, '[' .. owner, '(' .. owner .. '^')
    may_offer = redis.pcall('ZREMRANGEBYLEX', queue, '[' .. owner .. '_', '(' .. record) == 1
      or redis.pcall('ZADD', queue, 0, owner .. '^' .. expired) == 1
    if may_offer then
      redis.pcall('ZADD', queue, 0, record .. expired)
      redis.call('PEXPIRE', queue, 5000)
    end
  end

  local holder = not is_granted and redis.pcall('GET', lock)
  local is_duplicate = holder == value and not may_offer
  if is_duplicate then
    local left = redis.call('PTTL', lock)
    if left >= 0 and left < tonumber(ttl) then
      redis.call('PEXPIRE', lock, ttl)
    end
    is_granted = true
  end

  if not is_granted then
    if sequence == 0 then
      local left = redis.call('PTTL', lock)
      -- Only values with an '@' begin with a time. Comparing the strings would depend on the server's locale.
      local rival, at = type(holder) == 'string' and string.match(holder, '^(%x+)@') or '', 1
      while at < 32 and string.byte(rival, at) == string.byte(value, at) do
        at = at + 1
      end
      if #rival == 32 and string.byte(rival, at) > string.byte(value, at) then
        return string.format('8 %.0f/%s ', left, string.sub(rival, 17))
      end
      return string.format('2 %.0f ', left)
    end
    -- A client without queue permissions falls back to polling.
    local entry = time and table.concat({value, time[1], time[2], ttl, channel, sequence_text, idle}, ' ')
    local is_queued = entry and redis.pcall('ZADD', queue, 0, entry) == 1
    if is_queued then
      redis.call('PEXPIRE', queue, 5000)
    end
    if holder ~= value then
      -- Protocol v1 holders, whose values have no '@', never hand off.
      local hands_off = sequence == 1 or type(holder) ~= 'string' or string.sub(holder, 33, 33) == '@'
      local will_notify = is_queued and channel ~= '-' and hands_off
      return string.format('%d %.0f ', will_notify and 7 or 2, redis.call('PTTL', lock))
    end
    local waiter_ttl = hand_off(keys, marker, value, time, true)
    if waiter_ttl then
      return '7 ' .. waiter_ttl .. ' '
    end
    -- The owner keeps the lock, with its full TTL again.
    redis.call('SET', lock, value, 'PX', ttl)
  end

  if idle == '0' then
    return '1 0 '
  end
  -- Redis does not roll back after an error, so a lock that cannot get a token is deleted here.
  -- A duplicate keeps the key, because the client may already hold the lock.
  local has_token, token = pcall(next_token, keys, marker, idle)
  if not has_token then
    if not is_duplicate then
      redis.call('DEL', lock)
    end
    fail(token)
  end
  return '1 ' .. token .. ' '
end
