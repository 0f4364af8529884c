-- Entry point for a batch on a server that does not evict. It follows batch.lua and fast_paths.lua.
return run_batch(execute, run_uncontended)
