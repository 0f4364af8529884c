-- Step 4 of lock.lua, whose variables it uses: runs the operation on each lock that has no reply yet.
-- An error in one lock's step becomes the reply of that lock.
local TOKEN_PREFIX = '1 '
local NOT_ADMITTED = '3 0 '
local MARKER_ID_LENGTH = 48

-- include tokens.lua

local function failure(cause)
  local FAILED_PREFIX = '5 0  '

  return FAILED_PREFIX .. string.gsub(cause.err or cause, '[\r\n]', ' ')
end

-- 1. Compare the marker, because only an admitted node votes. The marker counts as missing if it names a mirror other
-- than the stored one, which has then lost entries.
local marker = redis.pcall('GET', KEYS[1]) or ''
local is_readable = not marker.err
local mirror_line = mirror and is_readable and string.find(marker, '\nmirror: ', 1, true)
if mirror_line and string.match(marker, '\nmirror: (%x+)', mirror_line) ~= stored[1] then
  marker = ''
end
local is_expected = is_readable and string.sub(marker, 1, MARKER_ID_LENGTH) == ARGV[2]
if not is_expected and operation ~= 'release' and operation ~= 'extend' and operation ~= 'undo' then
  return header .. string.rep('\n' .. (is_readable and NOT_ADMITTED or failure(marker)), count)
end

-- 2. Take the free keys. That grants an owner's first request, unless a queue may hold a reservation.
-- `sets` has the result of SET for the other requests.
local sets
if operation == 'acquire' then
  local is_uncontended = call_number == '0' or (call_number == '1' and not has_queues)
  for i = 3, last do
    -- pcall: a server whose memory is full can still report that a lock is held.
    local set = redis.pcall('SET', KEYS[i], ARGV[i], 'NX', 'PX', call_ttl)
    if is_uncontended and set and set.ok then
      answered = answered + 1
      replies[i] = DONE
    else
      sets = sets or {}
      sets[i] = set
    end
  end
end

-- 3. Pass each remaining lock to the operation's function. The request's `marker` is false if it cannot be read.
if answered < count then
  local AFTER_OWNER_ID = 33
  local READER_MARK = 43

  -- include queue.lua

  -- Plain locks need none of these functions, so they are only defined on demand.
  local defined_readers
  local function reader_functions()
    if not defined_readers then
      -- include readers.lua
      defined_readers = {
        view = reader_view, renew = renew_reader, leave = leave_readers, admit = admit_readers, join = join_readers,
        close = close_readers,
      }
    end
    return defined_readers
  end

  local run
  if operation == 'extend' then
    -- include extend.lua
    run = extend
  elseif operation == 'acquire' then
    -- include acquire.lua
    run = acquire
  elseif operation == 'release' then
    -- include release.lua
    run = release
  else
    -- include repair.lua
    -- include tickets.lua
    run = ({raise = raise, refill = refill, detach = detach, resume = resume, undo = undo})[operation]
  end
  if mirror and (operation == 'acquire' or operation == 'release') then
    -- include mirror_queue.lua
  end

  for i = 3, last do
    if not replies[i] then
      local request = {
        lock = KEYS[i], counter_key = KEYS[i + count], queue = KEYS[i + 2 * count], value = ARGV[i],
        marker = is_readable and marker, is_expected = is_expected, set = sets and sets[i],
        is_reader = string.byte(ARGV[i], AFTER_OWNER_ID) == READER_MARK,
      }
      local number = operation == 'raise' and ARGV[i + count] or call_number
      local has_reply, reply = pcall(run, request, call_ttl, call_idle, number)
      replies[i] = has_reply and reply or failure(reply)

      -- pcall: the request has had its effect, and the waiting readers also poll.
      if request.may_admit_readers and is_expected then
        pcall(reader_functions().admit, request)
      end
      if request.is_shared then
        shared = shared or {}
        shared[i] = true
      end
    end
  end
end

-- 4. Issue the tokens of the fenced acquisitions that were granted.
if operation == 'acquire' and call_idle ~= '0' then
  local counter_keys, granted = {false}, 0
  for i = 3, last do
    if replies[i] == DONE then
      granted = granted + 1
      counter_keys[granted] = KEYS[i + count]
    end
  end

  local has_tokens, tokens
  if granted > 0 then
    has_tokens, tokens = pcall(issue_tokens, counter_keys, may_have_counters, call_idle, marker)
  end

  local issued = 0
  for i = 3, last do
    if replies[i] == DONE and has_tokens then
      issued = issued + 1
      replies[i] = TOKEN_PREFIX .. tokens[issued] .. ' '
    elseif replies[i] == DONE then
      -- One lock's counter may be the cause, so each lock tries again alone.
      local has_token, result = pcall(issue_tokens, {KEYS[i + count]}, true, call_idle, marker)
      replies[i] = has_token and TOKEN_PREFIX .. result[1] .. ' ' or failure(result)

      -- Redis does not roll back after an error. A key that existed before or is shared stays: it may be held.
      local set = sets and sets[i]
      local is_new_key = set == nil or (set and set.ok)
      if not has_token and is_new_key and not (shared and shared[i]) then
        redis.call('DEL', KEYS[i])
      end
    end
  end
end
