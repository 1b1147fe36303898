"""`muster-keeper`, the small process that grants the leases of workers."""
