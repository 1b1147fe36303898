"""Set tiny caches and early snapshots, so that nearly each turn of an agent uses the database."""

from muster.store import replica
from muster.store.disk import journal
from muster.store.paging import policy

KIB = 1024

journal.SEGMENT_BYTES_MAX = 64 * KIB
journal.SLACK_SEGMENTS = 1
replica.SNAPSHOTS = replica.SnapshotPolicy(every_entries=150, keep_entries=15)
policy.PAGING = policy.PagingPolicy(
    open_bytes=256 * KIB, cached_bytes=128 * KIB, write_bytes=128 * KIB, obsolete_bytes=2048 * KIB
)
