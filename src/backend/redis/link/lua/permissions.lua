-- Returns the documented ACL permissions that the user lacks for KEYS[1], including optional ones.
-- If ARGV[1] is 'mirror', they include those for a server that can evict.
-- Redis before 7.0 cannot check permissions, and reports none. The list ends with 'TIME' if the server forbids that
-- command in scripts for another reason.
local key, missing = KEYS[1], {}
local commands = {
  {'get', key}, {'set', key, 1}, {'exists', key}, {'pttl', key}, {'pexpire', key, 1}, {'del', key}, {'incr', key},
  {'evalsha', 1, 0}, {'script', 'load', 1}, {'ping'}, {'info'}, {'time'}, {'client', 'id'}, {'client', 'kill', 'id', 1},
  {'subscribe', key}, {'publish', key, 1}, {'zadd', key, 0, 1}, {'zpopmin', key}, {'zremrangebylex', key, '-', '+'},
}
if ARGV[1] == 'mirror' then
  for _, command in ipairs({{'hmget', key, 1}, {'hset', key, 1, 1}, {'hdel', key, 1}, {'hscan', key, 0}}) do
    table.insert(commands, command)
  end
end
for _, command in ipairs(commands) do
  local exists, is_allowed = pcall(redis.acl_check_cmd, unpack(command))
  if redis.acl_check_cmd and not (exists and is_allowed) then
    local has_subcommand = command[1] == 'script' or command[1] == 'client'
    table.insert(missing, '+' .. table.concat(command, '|', 1, has_subcommand and 2 or 1))
  end
end
if not redis.acl_check_cmd or select(2, pcall(redis.acl_check_cmd, 'time')) == true then
  local refusal = redis.pcall('TIME').err
  if refusal and not string.find(refusal, "can't run") then
    table.insert(missing, 'TIME')
  end
end
return table.concat(missing, ' ')
