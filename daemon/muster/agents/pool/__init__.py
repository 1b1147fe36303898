"""The agents that `muster run --pool` starts."""
