"""The flight record: stored input of a node's state machines, for replays. See decision 8."""
