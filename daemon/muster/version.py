"""The release of this package. Low layers import it from here, because `muster` is above them."""

__version__ = "0.7.0"
