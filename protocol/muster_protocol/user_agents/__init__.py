"""An import path of release 0.3.0, which pickles contain: see `muster.entry_points`."""
