"""`cluster.executor`: function calls on a pool. docs/batches.md is the manual."""
