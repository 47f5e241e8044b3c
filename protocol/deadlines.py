"""The deadlines of the protocol and of a run's life.

They derive from five quantities. Two are the same in every run: a reply and the heartbeat. Three grow
with the model: a round, a transfer of the weights, and an evaluation. As in QUIC (RFC 9002), there are
few timers, and each has one meaning. So use one of these before you add a number elsewhere, and never
use a constant to wait for weights or for a computation.
"""

DAY_S = 86_400.0

# ---- requests

REPLY_S = 10.0
"""For one message or its reply, even if other traffic fills the link."""
HANDSHAKE_S = 0.8 * REPLY_S
"""For a step that a caller's request waits for: showing a certificate, or dialling an address."""
QUICK_REPLY_S = REPLY_S / 2
"""For a request that is repeated anyway, or that another node can answer."""
PING_S = 0.3 * REPLY_S
"""For a node that may well be offline, if other work waits meanwhile."""
CONNECT_S = 1.5 * REPLY_S
"""For a new connection, also through a relay."""
SLOW_REPLY_S = 3 * REPLY_S
"""For a request with several steps, or a reply that is large or comes from the disk."""
CALL_S = 6 * REPLY_S
"""For a call through public relays: finding them, connecting, and hole punching."""
CLOSE_S = REPLY_S / 5
"""For the last message of a stream, or of a node that leaves."""

# ---- the directory

HEARTBEAT_S = 3.0
"""A node publishes its record and reads the directory this often."""
NEXT_RECORD_S = HEARTBEAT_S + 0.5
"""Every node that is online normally publishes a record within this time."""
MACHINE_SILENCE_S = 2 * HEARTBEAT_S
"""A pipeline cannot wait for GONE_AFTER_S. Its machines count as gone after this time, unless they answer a request."""
SPREAD_S = 2 * NEXT_RECORD_S
"""A change is published with one heartbeat, and read with the next."""
REFRESH_S = 3 * HEARTBEAT_S + 1.0
"""The interval of regular work that would cost too much at every heartbeat."""
OVERDUE_S = 3 * HEARTBEAT_S + 1.0
"""A node that is missing for this long has not just lost a record."""
AGREEMENT_S = 4 * HEARTBEAT_S
"""The ending without transfers and evaluations: the end, the result, its approval, and leaving."""
NOTICE_S = 5 * HEARTBEAT_S
"""An amendment or a verdict reaches all nodes that are online, even if some messages are lost."""
MAX_SILENCE_S = 5 * HEARTBEAT_S
"""A record is recent for this long, and a process that has not run for longer has slept. So a pause
adds at most this much to the time of a run."""
GONE_AFTER_S = 15 * HEARTBEAT_S
"""A peer counts as gone this long after its record last changed."""
FORGET_AFTER_S = 200 * HEARTBEAT_S
"""The last record of a peer that is gone still counts, and is shown, for this long."""
RECORD_TTL_S = 35 * HEARTBEAT_S
"""A record expires in the DHT after this time."""
MAX_CLOCK_DIFFERENCE_S = RECORD_TTL_S - MAX_SILENCE_S
"""With a larger difference, the recent records of other peers seem to have expired."""
MAX_TTL_S = 200 * HEARTBEAT_S
"""The longest time for which a node keeps a DHT entry or a relay reservation for another one."""

# ---- waiting for other nodes

PATIENCE_S = 10 * HEARTBEAT_S
"""For a node that should soon be listed, or be ready."""
LEAVING_S = 15 * HEARTBEAT_S
"""After Ctrl-C, for other machines to take over the stages. The owner is waiting, so large stages are not sent."""
LONG_PATIENCE_S = 20 * HEARTBEAT_S
"""For a node that may first have to notice a failure, and connect again."""
MARGIN_S = 100 * HEARTBEAT_S
"""Added to a wait for weights, for what is not measured: saving them, a new connection, or a retry."""
MAX_LOST_TRAINING_S = 3600.0
"""A crash costs at most this much training, however slow it is to save a checkpoint."""

# ---- pauses after a failure

RETRY_SOON_S = REPLY_S / 5
"""If training waits for the result, and an attempt is cheap."""
RECONNECT_S = REPLY_S / 2
"""Before a connection is tried again, or renewed."""
RETRY_S = REPLY_S
"""If an attempt writes or downloads a file."""
RETRY_LATER_S = 6 * RETRY_S
"""If nothing waits for the result, or an attempt is expensive."""
RETRY_RARELY_S = 30 * RETRY_S
"""If a person or another service must act first."""
FORGET_FAILURE_S = 360 * RETRY_S
"""What has failed is avoided for at most this long."""
