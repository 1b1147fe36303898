"""A bank that honours idempotency keys, and keeps a ledger. It shares no code with muster."""

from collections import Counter


class Bank:
    def __init__(self):
        self.requests = []
        """Each request, as its key and its purpose."""
        self.payments = {}
        """The purpose of each key."""

    def pay(self, key, purpose):
        """Returns the number of the payment."""
        self.requests.append((key, purpose))
        assert self.payments.setdefault(key, purpose) == purpose, "one key has two purposes"
        return list(self.payments).index(key)

    @property
    def paid(self):
        """How often each purpose was paid."""
        return Counter(self.payments.values())

    @property
    def asked(self):
        """How often a payment of each purpose was requested."""
        return Counter(purpose for _, purpose in self.requests)
