-- Ends the script with this error. In a table, the text stays as it is; servers before 7.0 take a string only.
local function fail(text)
  error(redis.acl_check_cmd and {err = text} or text, 0)
end
