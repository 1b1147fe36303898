"""The blob server, which stores and moves large values, and the daemon's side of it."""
