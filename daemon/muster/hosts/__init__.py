"""Sets hosts up over SSH, and reboots, upgrades and replaces them: `muster hosts`."""
