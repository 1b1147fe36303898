"""Work on the stored data of all agents of a program, for the daemon and for `muster.testing`."""
