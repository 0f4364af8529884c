-- Removes the owner's queue entries and releases its key, reservation or detached lock.
-- `cached_marker` is the result of reading the marker, which may be an error, or nil to read it only if necessary.
-- Returns '1 0': released; '1 1': released, and protocol v1 waiters were notified; '0 0': no key, or one of
-- the others; '2 ms': held by another owner; '3 0': no key, but the node has lost its data and granted nothing since.
local function release(keys, marker_id, value, cached_marker)
  local lock, marker_key, queue = keys[1], keys[2], keys[5]
  local holder = redis.call('GET', lock)
  -- EXISTS comes first: after any write, a server whose memory is full lets the rest of the script write as well.
  local has_queue = redis.call('EXISTS', queue) == 1
  if has_queue then
    -- pcall: a client without queue permissions can still release.
    local owner = string.sub(value, 1, 32)
    redis.pcall('ZREMRANGEBYLEX', queue, '[' .. owner, '(' .. owner .. '~')
    redis.pcall('ZREMRANGEBYLEX', queue, '[!' .. owner, '(!' .. owner .. '~')
  end

  local reply = '1 0 '
  if not holder then
    -- The eviction of an unmirrored lock is detected late, so another client may have held it in the meantime.
    local marker = cached_marker or redis.pcall('GET', marker_key) or ''
    local is_waiting = type(marker) == 'string' and string.sub(marker, 34, 47) == 'state: waiting'
    local has_lost_data = marker == '' or is_waiting and not string.find(marker, '\ncause: %x+ evicted keys')
      and (string.find(marker, '\ncause: ') or not string.find(marker, '\nevicted_keys: [1-9]'))
    return has_lost_data and '3 0 ' or '0 0 '
  elseif holder ~= value then
    if holder ~= '!' .. value and holder ~= string.sub(value, 1, 32) .. DETACHED then
      return string.format('2 %.0f ', redis.call('PTTL', lock))
    end
    reply = '0 0 '
  elseif yield_to_v1(lock, queue, value) then
    redis.call('DEL', lock)
    return '1 1 '
  end

  local time = has_queue and redis.pcall('TIME')
  if time and time[1] then
    local marker = cached_marker or redis.pcall('GET', marker_key)
    -- A hand-off is a vote, so it requires an admitted node. Nothing is popped without one, because `acquire` needs the
    -- remaining entries to identify duplicates.
    local is_admitted = type(marker) == 'string' and string.sub(marker, 1, 48) == marker_id
    if is_admitted and hand_off(keys, marker, value, time, false) then
      return reply
    end
  end
  redis.call('DEL', lock)
  return reply
end
