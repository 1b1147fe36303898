"""The promised names of what is in `_put_batcher`. muster itself does not import this module."""

from muster.client._put_batcher import LINGER_S as LINGER_S
from muster.client._put_batcher import LOCK_TIMEOUT_S as LOCK_TIMEOUT_S
from muster.client._put_batcher import SPREAD_S as SPREAD_S
from muster.client._put_batcher import UNSUPPORTED_S as UNSUPPORTED_S
from muster.client._put_batcher import PutBatcher
from muster.client.agents import CallRefused as CallRefused
from muster.client.calls import not_begun as not_begun

Putter = PutBatcher
