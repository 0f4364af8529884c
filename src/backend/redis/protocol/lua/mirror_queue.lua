-- Wraps `run` in call.lua, for the operations that can hand a lock off on a server that can evict.
local functions = mirror_functions()
local run_unmirrored = run

function run(request, ttl, idle, sequence)
  local entry = functions.read_entry(mirror, request.lock)

  -- A leading zero marks the requests that a mirroring client queues. Other waiters would never delete their entry.
  function request.on_hand_off(waiter, waiter_ttl, waiter_sequence)
    if string.find(waiter_sequence, '^0.') then
      functions.write_entry(mirror, request.lock, entry, waiter, waiter_ttl, tonumber(waiter_sequence))
    end
  end

  if operation == 'acquire' and sequence ~= '0' then
    -- The queue that identifies duplicates may have been evicted. A first request never offers the vote.
    local is_duplicate = entry.value == request.value and tonumber(sequence) <= entry.sequence
    sequence = is_duplicate and '01' or '0' .. sequence
  end
  return run_unmirrored(request, ttl, idle, sequence)
end
