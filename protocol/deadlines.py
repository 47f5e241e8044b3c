"""The deadlines of the protocol and of a run's life.

Most derive from five quantities. Two are the same in every run: a reply and the heartbeat. Three grow
with the model: a round, a transfer of the weights, and an evaluation. As in QUIC (RFC 9002), there are
few timers, and each has one meaning. So use one of these before you add a number elsewhere, and never
use a constant to wait for weights or for a computation. Those waits are in `Deadlines`.
A long wait that depends on none of the five is written in minutes.

tests/protocol/test_deadlines.py says which deadline must be longer than which.
"""

from dataclasses import dataclass

from protocol.scale_model import scale

MINUTE_S = 60.0
DAY_S = 86_400.0

# ---- requests

REPLY_S = 10.0
"""The time limit for one message or its reply, even if other traffic fills the link."""
HANDSHAKE_S = 0.8 * REPLY_S
"""The time limit for a step that a caller's request waits for: showing a certificate, or dialling an address."""
QUICK_REPLY_S = REPLY_S / 2
"""The time limit for a request that is repeated anyway, or that another node can answer."""
PING_S = 0.3 * REPLY_S
"""The time limit for a node that may well be offline, if other work waits meanwhile."""
DHT_WAIT_S = REPLY_S / 20
"""A heartbeat waits this long for one answer of the DHT. A later answer serves the next heartbeat."""
CONNECT_S = 1.5 * REPLY_S
"""The time limit for a new connection, also through a relay."""
SLOW_REPLY_S = 3 * REPLY_S
"""The time limit for a request with several steps, or a reply that is large or comes from the disk."""
CALL_S = 6 * REPLY_S
"""The time limit for a call through public relays: finding them, connecting, and hole punching."""
CLOSE_S = REPLY_S / 5
"""The time limit for the last message of a stream, or of a node that leaves."""

# ---- the directory

HEARTBEAT_S = 3.0
"""A node publishes its record and reads the directory this often."""
NEXT_RECORD_S = HEARTBEAT_S + 0.5
"""Every node that is online normally publishes a record within this time."""
MACHINE_SILENCE_S = 2 * HEARTBEAT_S
"""A pipeline cannot wait for GONE_AFTER_S. Its machines count as gone after this time, unless they answer a request."""
URGENT_BEAT_S = HEARTBEAT_S / 3
"""The time between heartbeats while other nodes wait for this one's record."""
URGENT_POLL_S = HEARTBEAT_S / 6
"""The time between two polls while training waits for their result."""
SPREAD_S = 2 * NEXT_RECORD_S
"""A change is published with one heartbeat, and read with the next."""
REFRESH_S = 3 * HEARTBEAT_S + 1.0
"""The interval of regular work that would cost too much at every heartbeat."""
SURVEY_S = 3 * HEARTBEAT_S - 1.0
"""A few nodes read all buckets of the directory at every third heartbeat, and one publishes a census."""
LEASE_S = 15 * HEARTBEAT_S
"""A peer asks for work units this long before it needs them: for its record, a survey, the census and the download."""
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
FORGET_AFTER_S = 10 * MINUTE_S
"""The last record of a peer that is gone still counts, and is shown, for this long."""
RECORD_TTL_S = 35 * HEARTBEAT_S
"""A record expires in the DHT after this time."""
MAX_CLOCK_DIFFERENCE_S = RECORD_TTL_S - MAX_SILENCE_S
"""With a larger difference, the recent records of other peers seem to have expired."""
MAX_TTL_S = 10 * MINUTE_S
"""The longest time for which a node keeps a DHT entry or a relay reservation for another one."""

# ---- waiting for other nodes

PATIENCE_S = 10 * HEARTBEAT_S
"""The time limit for a node that should soon be listed, or be ready."""
LONG_PATIENCE_S = 20 * HEARTBEAT_S
"""The time limit for a node that may first have to notice a failure, and connect again."""
MARGIN_S = 5 * MINUTE_S
"""Added to a wait for weights, for what is not measured: saving them, a new connection, or a retry."""
MIN_JOINING_S = 20 * MINUTE_S
"""A new peer tries for at least this long to get the current weights."""
MIN_SITE_PATIENCE_S = 10 * MINUTE_S
MAX_SITE_PATIENCE_S = DAY_S
"""A run on local data waits for an absent site within these limits: for a restart, and for the owner's daily hours."""
MAX_LOST_TRAINING_S = 60 * MINUTE_S
"""A crash costs at most this much training, however slow it is to save a checkpoint."""

# ---- pauses after a failure

RETRY_SOON_S = REPLY_S / 5
"""If training waits for the result, and an attempt is cheap."""
RECONNECT_S = REPLY_S / 2
"""Before a connection is tried again, or renewed."""
RETRY_S = REPLY_S
"""If an attempt writes or downloads a file."""
RETRY_LATER_S = MINUTE_S
"""If nothing waits for the result, or an attempt is expensive."""
RETRY_RARELY_S = 5 * MINUTE_S
"""If a person or another service must act first."""
FORGET_FAILURE_S = 60 * MINUTE_S
"""What has failed is avoided for at most this long."""

# ---- what grows with the model

PUBLIC_BYTES_PER_S = 100_000.0 / scale()
"""A public peer may send its weights this slowly, however fast the run's typical uplink is."""
MAX_PATIENCE_S_PER_PARAMETER = 2 * 16_384 / 20e9 * scale()
"""The longest loss check at 20 GFLOPS, a third of one CPU core: 3.6 hours for 8B, and 32 for 70B."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Deadlines:
    """The deadlines of one run. `deadlines_of` in protocol/run/sizes.py makes them from the manifest."""

    round_s: float
    """The planned length of a round. A faster pace shortens none of these deadlines."""
    transfer_s: float
    """The time to send one part of the model in fp32, on the run's typical uplink."""
    num_slices: int
    exchange_rounds: int
    num_parts: int
    num_parameters: int

    @property
    def download_s(self) -> float:
        """The time limit for a download of one part whose progress this node cannot see. The uplink may be slow, or shared."""
        return 5 * self.transfer_s

    @property
    def stall_s(self) -> float:
        """A peer stays this long after its last upload of the final weights. The downloader may have to connect again, or
        finish another download first."""
        return LONG_PATIENCE_S + self.transfer_s

    def public_download_s(self, num_bytes: int) -> float:
        """The time limit for weights from or to public peers, which could otherwise keep a node waiting forever."""
        return SLOW_REPLY_S + max(num_bytes / PUBLIC_BYTES_PER_S, self.download_s)

    @property
    def proof_s(self) -> float:
        """The time limit for the download of a proof in an audit. A proof is no larger than one payload."""
        return max(2 * self.round_s, REPLY_S)

    def iteration_s(self, expected_s: float) -> float:
        """The time limit for one step of a pipeline that should take `expected_s`."""
        return max(2 * self.round_s, 4 * expected_s)

    def evaluation_s(self, reported_s: float) -> float:
        """The time limit for a loss from a node that reports this time for one. Two other evaluations may come first.
        The node may hang or lie, so the model's size sets a limit."""
        return min(3 * reported_s, MAX_PATIENCE_S_PER_PARAMETER * self.num_parameters)

    @property
    def final_exchange_s(self) -> float:
        """The time limit for one exchange after the last round."""
        return max(self.exchange_rounds * self.round_s, 2 * REPLY_S)

    @property
    def turn_s(self) -> float:
        """The time limit for all averaging after the last round, and then for each peer's turn to publish the result."""
        return max(2 * self.num_slices * self.round_s, self.final_exchange_s)

    @property
    def local_losses_s(self) -> float:
        """In a run on local data, the bootstrap node waits this long for the loss of a peer that is not downloading."""
        return 3 * LONG_PATIENCE_S + self.transfer_s

    @property
    def upload_wait_s(self) -> float:
        """The wait until another node has a peer's weights, in a submission or a hand-over. It counts from their last
        progress, without evaluations. Each part may first need a download from another peer, and a second attempt."""
        return AGREEMENT_S + 2 * self.num_parts * self.download_s + MARGIN_S
