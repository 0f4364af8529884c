-- Returns the error with which the server would refuse a new lock, if any. KEYS[1] never exists, so nothing is written.
-- This is a script because Redis before 7.0 exempts scripts from min-replicas-to-write.
return redis.pcall('SET', KEYS[1], '', 'XX')
