"""`cluster.executor`: function calls on a pool. docs/python/process-pools.md is the manual."""
