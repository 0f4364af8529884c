-- Compiles a script in an environment like that of Redis 7.0, and returns a function that runs it.
-- That function takes `execute`, which runs one command, the script's keys and arguments, and whether to provide
-- `acl_check_cmd`, which Redis 6 lacks. It returns the script's result, or its error as an error reply.
local script = assert(loadstring(..., '@user_script'))
local server = {}

-- Redis replaces an error reply that `pcall` catches with its message.
local function unwrap(ok, first, ...)
  if not ok and type(first) == 'table' and first.err then
    return false, first.err
  end
  return ok, first, ...
end

function server.call(...)
  local reply = server.pcall(...)
  if type(reply) == 'table' and reply.err then
    error(reply)
  end
  return reply
end

local function acl_check_cmd(command)
  return server.pcall('ACL', 'DRYRUN', command) == 1
end

function server.sha1hex(text)
  return server.pcall('DEBUG', 'SHA1', text)
end

local globals = {
  redis = server, KEYS = {}, ARGV = {}, math = math, string = string, table = table, error = error, ipairs = ipairs,
  pairs = pairs, select = select, tonumber = tonumber, tostring = tostring, type = type, unpack = unpack,
  pcall = function(...) return unwrap(pcall(...)) end,
}
local function undeclared(_, name)
  error('the script accessed the undeclared global ' .. name, 2)
end
setfenv(script, setmetatable(globals, {__index = undeclared, __newindex = undeclared}))

return function(execute, keys, arguments, may_check_acl)
  server.acl_check_cmd = may_check_acl and acl_check_cmd or nil
  server.pcall, globals.KEYS, globals.ARGV = execute, keys, arguments
  local ok, result = unwrap(pcall(script))
  if not ok then
    return {err = tostring(result)}
  end
  return result
end
