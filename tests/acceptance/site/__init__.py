"""The acceptance test `site`: all features together, under faults."""
