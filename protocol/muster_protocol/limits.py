"""All limits of the wire formats, and limits that several modules share, each with its reason.

Names end with the unit. A limit of one state machine stands beside it.
"""

from __future__ import annotations

from typing import Final

PACKET_BYTES_MAX: Final = 1_232
"""A sealed packet that this release sends. With the headers of IPv6 (40) and UDP (8), it fits an
MTU of 1,280: the minimum of IPv6, and Tailscale's."""

RECEIVED_PACKET_BYTES_MAX: Final = 1_400
"""A sealed packet that this release accepts. Releases up to 0.3.0 send that much."""

META_BYTES_MAX: Final = 512
"""A member's metadata, which gossip carries. This is memberlist's limit. The largest update
fits a packet together with a probe."""

PACKET_MESSAGES_MAX: Final = 64
"""Messages in one packet. The smallest takes about 20 bytes, so 1,400 bytes cannot hold more."""

FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
"""One frame of a stream between nodes. It holds the largest batch of log entries (1 MiB) with the
other fields of an append, or a push-pull of 10,000 members."""

CONTROL_FRAME_BYTES_MAX: Final = 1024 * 1024
"""One frame on the control socket: the largest value with its key, or one page of a long
listing."""

CALL_BYTES_MAX: Final = CONTROL_FRAME_BYTES_MAX - 4 * 1024
"""The parameters of a call to an agent, and its reply, in one frame. The rest of the frame is for
the other fields of the message."""

LARGE_CALL_BYTES_MAX: Final = 64 * 1024 * 1024 + 4 * 1024
"""A call or reply in chunks: an array of 64 MiB, with its name and shape. Both ends hold a few
copies in memory, and the agent's process does nothing else while it decodes one."""

CHUNK_BYTES: Final = CALL_BYTES_MAX - 1024
"""One of these chunks. The rest of its call is for its id and offset."""

BLOB_BYTES_MAX: Final = 2 * 1024**3 + 1024**2
"""A transient blob: an array of 2 GiB, with what describes it. Both ends have it in memory."""

BLOB_RESERVE_BYTES: Final = 512 * 1024**2
"""Blobs leave so much disk space free: twice the next Raft snapshot of a full store."""

BLOB_SENDER_MEMORY_BYTES_MAX: Final = 64 * 1024**2
"""While a host's disk is full, the transient blobs of one sender may take so much memory."""

BLOB_MEMORY_BYTES_MAX: Final = 3 * BLOB_SENDER_MEMORY_BYTES_MAX
"""The limit of all senders together: enough for a client, a pool, and the other hosts."""

DEPTH_MAX: Final = 200
"""Lists and maps inside each other, in any value of a user. That is twice MongoDB's limit. Readers
take up to three calls for a level, and Python allows 1,000."""

HELLO_FRAME_BYTES_MAX: Final = 4 * 1024
"""The first frame of a stream, read before the peer is known to be a member."""

KEY_BYTES_MAX: Final = 1_024
"""A key of the store in UTF-8. etcd advises a similar limit, and listings stay readable."""

VALUE_BYTES_MAX: Final = 256 * 1024
"""A value of the store. Consul allows 512 KiB. One log entry must hold it with its key and stay
below the engine's append batch size: pysyncobj 0.3.17 never replicates entries near that size."""

LIST_KEYS_MAX: Final = 1_000
"""Keys in one page of a listing; a page is also cut at half a control frame."""

BATCH_BYTES_MAX: Final = 640 * 1024
"""One log entry, which holds all commands of one turn of the event loop. Two of the largest values
fit, with their keys. It must be smaller than the engine's append batch size of 1 MiB."""

LOG_ENTRY_BYTES_MAX: Final = 1000 * 1024
"""One log entry that holds only a large save of an agent, from cluster version 6 on. It is still
smaller than the engine's append batch size."""

TRANSACTION_MAX: Final = 128
"""Conditions of a transaction, and changes of each of its branches, as in etcd."""

TRANSACTION_BYTES_MAX: Final = 512 * 1024
"""The values of a transaction together. With its keys, it fits a log entry."""

PUSH_PULL_MEMBERS_MAX: Final = 10_000
"""Members in one push-pull: ten times the largest cluster that the simulator runs."""

SIGNAL_BYTES_MAX: Final = 64 * 1024
"""An encoded signal of scope cluster. Signals carry facts, not bulk data."""

SECRETS_MAX: Final = 8
"""Cluster secrets in a keyring. A rotation needs two, and a file with many is a mistake."""

VOTERS_MAX: Final = 7
"""Voters in the consensus. More of them slow each write and add no safety. Seven survive three
losses, and Raft's authors and etcd advise no more."""

VOTER_NUMBERS: Final = (1, 3, 5, 7)
"""The numbers of voters to choose from. An even number tolerates no more failures than the odd one
below it."""

BARRED_MAX: Final = 64
"""Nodes to which an operator denies a seat. Operators add them one by one, and each change of the
electorate carries the whole list."""

WAITING_COMMANDS_MAX: Final = 10_000
"""Commands that wait in one node for a batch, their commit or the leader's reply. At the highest
measured rate, this many arrive within seconds. The node refuses further ones, so that a slow disk
or a lost majority causes errors and not growing memory."""

WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The total size of waiting commands. Ten thousand of the largest would take 2.5 GiB. This limit
equals the log size at which a snapshot is due."""

UNSYNCED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The total size of log entries that a follower accepts before they are on its disk. A busy leader
sends this much within seconds. A disk that hangs for minutes must not fill the memory."""

LOG_ENTRIES_MAX: Final = 65_536
"""A voter with this many log entries in memory accepts no more. A snapshot is due at half of this
number at the latest, so only a voter that cannot write snapshots reaches it."""

LOG_URGENT_MAX: Final = LOG_ENTRIES_MAX - 1_024
"""A leader's own changes may fill its log up to this many entries. The remaining capacity is for
the entry that each new leader must commit first: a full log must allow a thousand elections."""

LOG_CHANGES_MAX: Final = LOG_URGENT_MAX - WAITING_COMMANDS_MAX
"""A leader with this many log entries accepts no more changes from clients. The remaining capacity
is for changes that it has already accepted, and for its own."""

STORE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The part of the store that is in memory: keys and values, plus `usage.ENTRY_BYTES` for each.
Before cluster version 7, that includes the agents' data. This is a quarter of the largest snapshot
that a follower accepts, so the snapshot fits even with its encoding, sessions and directory."""

STORE_KEYS_MAX: Final = 1_000_000
"""Keys in memory, from cluster version 7 on. Each takes about 380 bytes more than `STORE_BYTES_MAX`
counts, so millions of tiny ones would exceed the daemon's memory limit."""

STORE_LIMIT_BYTES: Final = 2 * 1024**3
STORE_LIMIT_BYTES_MAX: Final = 8 * 1024**3
"""The default and the highest limit of the whole store, with the agents' data on disk. The memory
of its directory, and the time to replace a voter, grow with it."""

TOKEN_CHARACTERS_MAX: Final = 256
"""A token in a client's hello: twice the longest that `access.tokens` makes."""

TOKEN_LIFETIME_S: Final = 90 * 86_400.0
TOKEN_LIFETIME_S_MAX: Final = 3_660 * 86_400.0
"""The default lifetime of a token, and the longest: ten years."""

LEASE_S: Final = 8.0
"""A lease ends so long after its renewal was sent, on the host's clock that also runs during
suspension."""

EXPIRY_TIMEOUT_S: Final = 10.0
"""The leader ends a lease to which it has given no reply for so long. The quarter more than
`LEASE_S` is for clocks: chrony may make two of them differ by a factor of 1.22."""

PAUSE_MAX_S: Final = 86_400.0
"""The longest pause of failover. One that somebody has forgotten must end."""
