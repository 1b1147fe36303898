"""The engine that keeps a volume in a btrfs image, and replicates it with `btrfs send`."""
