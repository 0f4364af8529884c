
PERFORM set_config('lock_timeout', callers_timeout, true);
END $upgrade$;
