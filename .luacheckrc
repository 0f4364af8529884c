-- Run .ci/luacheck, which assembles the scripts before checking them.
std = 'lua51'
read_globals = {'redis'}
max_line_length = 120
-- Functions declare their own constants and parameters, because capturing the script's would allocate them.
ignore = {'431'}

files['scripts'] = {read_globals = {'KEYS', 'ARGV'}}
-- Function libraries are also checked alone, without KEYS and ARGV.
files['libraries'] = {ignore = {'211'}}
