-- The beginning of a vote that goes alone: the node must still be admitted. Follows single.lua.
-- KEYS[2]: the marker.
-- Returns '3 0 owner' if the node is not admitted. All scripts return one string, which is faster than a list.
marker = redis.call('GET', KEYS[2]) or ''
if string.sub(marker, 1, 48) ~= mark then
  return '3 0 ' .. to
end
