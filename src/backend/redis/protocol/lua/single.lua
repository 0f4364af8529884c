-- The beginning of an operation that goes alone.
-- ARGV[1]: the value of the lock's key, '<owner id>@<identity>'.
-- ARGV, last: how the marker of an admitted node begins, with its id and state.
local to, mark, marker, nobody_waits = ARGV[1], ARGV[#ARGV]
