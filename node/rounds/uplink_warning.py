"""Tells the owner when this peer's exchanges keep failing, usually because they take longer than the rounds allow.

Such a peer cannot contribute. A longer transfer would make its partner hold back the same slice for several rounds, so
public peers could slow trusted ones. It takes no steps while others are ahead (`RunState.must_rest`), but keeps trying to average.

The measured capacity (averaging/matchmaking/uplink_capacity.py) does not always show this. It ignores a missing Ack, which a
partner can withhold. But if the network's buffers take the whole payload, a missing Ack is all that a slow sender sees.
"""

from collections.abc import Sequence

from averaging.config import DEFAULT_CONFIG
from averaging.transfer import ExchangeResult
from node.events import EventLog
from node.swarm.run_state import RunState
from node.units import duration
from protocol.run.sizes import exchange_plan
from protocol.wire.transport import Traffic


class UplinkWarning:
    """Warns of a slow connection once, and again only after an exchange has succeeded."""

    def __init__(self, run: RunState, *, traffic: Traffic, events: EventLog) -> None:
        self._run = run
        self._traffic = traffic
        self._events = events
        self._num_late_rounds = 0
        """The rounds since the last successful exchange in which the uplink seemed too slow."""

    def count_round(self, results: Sequence[ExchangeResult], *, payload_bytes: int, is_measured_slow: bool) -> None:
        """Count the exchanges of one round. `is_measured_slow` is `Averager.is_uplink_too_slow`."""
        run = self._run
        if any(result.outcome == "averaged" for result in results):
            self._num_late_rounds = 0
            if run.has_failing_exchanges:
                run.has_failing_exchanges = False
                run.facts.changes.notify()
                self._events.info("connection_recovered", "This peer's training reaches the others again")
            return
        config = DEFAULT_CONFIG.matchmaking.uplink
        round_s = self._run.round_s
        allowed_s = exchange_plan(self._run.manifest).exchange_rounds * round_s
        bytes_per_s = payload_bytes / (config.max_busy_fraction * allowed_s)
        is_limited = min(self._traffic.upload.bytes_per_s, self._traffic.download.bytes_per_s) < bytes_per_s
        # The outcome is "lost" instead of "timeout" if the partner's deadline passes first.
        has_long_transfer = any(result.has_transfer and result.seconds > allowed_s / 2 for result in results)
        if has_long_transfer or (is_limited and any(result.outcome == "timeout" for result in results)):
            self._num_late_rounds += 1
        is_slow = is_measured_slow or self._num_late_rounds >= (2 if is_limited else config.num_measurements)
        if not run.has_failing_exchanges and (is_slow or (run.facts.cut_off.is_active and run.is_outpaced)):
            run.has_failing_exchanges = True
            mbit_per_s = round(8e-6 * bytes_per_s, 2)
            self._warn(mbit_per_s, round_s=round_s, is_limited=is_limited)

    def _warn(self, mbit_per_s: float, *, round_s: float, is_limited: bool) -> None:
        """`is_limited` says whether one of the owner's rate limits is below `mbit_per_s`."""
        text = "The last exchanges have failed, so this peer's training does not reach the others. "
        if self._run.stage is None:
            text += "While that lasts and they are ahead, it takes no steps. "
        text += f"Rounds of {duration(round_s)} need an upload speed of {mbit_per_s} Mbit/s"
        if is_limited:
            text += ". Your limit is lower; raise it with `llm-node limits`"
        else:
            text += (
                " here and at the other peers. End other uploads, or ask the organiser for longer rounds. If peers "
                "are behind routers, the bootstrap node may be too slow to connect them"
            )
        self._events.warn(
            "connection_slow",
            text,
            until=["connection_recovered"],
            mbit_per_s=mbit_per_s,
            round_s=round_s,
            is_limited=is_limited,
        )
