"""The arithmetic of exponential backoff. Callers keep their own loops, and add their own jitter."""

from __future__ import annotations

import msgspec


class ExponentialBackoff(msgspec.Struct, frozen=True):
    """Delays that grow from `first_s` by `factor`, up to `max_s`."""

    first_s: float
    max_s: float
    factor: float = 2.0

    def delay_s(self, attempt: int) -> float:
        """The delay after failed attempt number `attempt`, counted from 0."""
        try:
            return min(self.max_s, self.first_s * self.factor**attempt)
        except OverflowError:
            return self.max_s

    def after(self, delay_s: float) -> float:
        """The delay that follows this one."""
        return min(self.max_s, delay_s * self.factor)
