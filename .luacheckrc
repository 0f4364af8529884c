-- Run .ci/luacheck, which assembles the scripts before checking them.
std = 'lua51'
read_globals = {'redis'}
max_line_length = 120

-- Complete scripts end with an entry file, which decodes the arguments.
files['scripts'] = {read_globals = {'KEYS', 'ARGV'}}
-- Function libraries are also checked alone, without KEYS and ARGV. Their callers are in the entry files.
files['libraries'] = {ignore = {'211'}}
