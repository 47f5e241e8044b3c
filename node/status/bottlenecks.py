"""Names what slows a swarm down now, and the remedy. For a model in stages, see pipeline.py.

Only trusted and verified peers are believed about data and exchanges. But the peers that wait for
weights or for an audit are unverified by nature. They count only if there are many, and they can
neither hide another bottleneck nor come before it.
"""

from collections.abc import Sequence
from statistics import fmean, median

from averaging.defence.reputations import Reputations
from node.status.document import BottleneckKind, SwarmBottleneck
from node.status.sentences import Name, parts_of
from node.units import duration
from protocol.run.auditors import Auditors
from protocol.run.records import PeerRecord, TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.sites import MIN_AVERAGES, NOTABLE_SLOWDOWN, Sites
from protocol.run.sizes import exchange_plan

MIN_LOST_FRACTION = 0.1
"""A bottleneck is shown if it costs this fraction of the peers' time, or of the peers."""
MIN_SLOW_FRACTION = 0.25
"""A peer with slow exchanges still trains, so more of these are needed."""
MIN_UNVERIFIED = 8
MAX_WAIT_S = 180.0
"""A newcomer's usual wait for weights or for an audit. The thresholds of this file are chosen, not measured."""


def _bottleneck(kind: BottleneckKind, template: str, /, **values: object) -> SwarmBottleneck:
    return SwarmBottleneck(kind=kind, parts=parts_of(template, **values))


NO_BOTTLENECK = _bottleneck("none", "None seen in data, downloads, audits, relays or uplinks.")


def swarm_bottlenecks(
    live: Sequence[PeerRecord], facts: RunFacts, *, reputations: Reputations, sites: Sites
) -> list[SwarmBottleneck]:
    """The swarm's bottlenecks, from the records of all live nodes. Empty if nothing is known."""
    signs = _Signs(live, facts, reputations)
    found = list(filter(None, (_slowest_site(sites), signs.data(), signs.exchanges(), signs.weights(), signs.audits())))
    return found or ([NO_BOTTLENECK] if signs.training else [])


def _slowest_site(sites: Sites) -> SwarmBottleneck | None:
    """Why the fastest site rests."""
    if awaited := sites.awaited:
        return _bottleneck("sites", "Sites. The others wait for {name}.", name=Name(awaited[0].name))
    training = [site for site in sites.counted if site.presence == "training"]
    if (
        fastest := max(training, key=lambda site: site.note.tokens_per_s / site.note.data_tokens, default=None)
    ) is None:
        return None
    limit = sites.speed_limit(fastest)
    if not 0.0 < NOTABLE_SLOWDOWN * limit.tokens_per_s < fastest.note.tokens_per_s:
        return None
    if limit.cause is not None:
        template = "Sites. {name} needs longest for its data, so others rest. A faster machine there would help."
        return _bottleneck("sites", template, name=Name(limit.cause.name))
    cause = f"The sites must average about {MIN_AVERAGES} times to learn each other's data, so they rest between steps."
    return _bottleneck("sites", f"Sites. {cause}")


class _Signs:
    """Each public method tests for one bottleneck."""

    def __init__(self, live: Sequence[PeerRecord], facts: RunFacts, reputations: Reputations) -> None:
        self._facts = facts
        self._reputations = reputations
        self._auditors = Auditors(live)
        self._has_organiser = any(record.role == "bootstrap" for record in live)
        self._trainers = [record for record in live if isinstance(record, TrainerRecord)]
        self.training = [record for record in self._trainers if record.state == "training" and self._counts(record)]

    def data(self) -> SwarmBottleneck | None:
        lost = fmean([record.data_wait_fraction for record in self.training] or [0.0])
        if lost < MIN_LOST_FRACTION:
            return None
        if self._facts.control.mirrors:
            cause = "The mirror or their own connections are too slow."
        elif self._has_organiser:
            cause = "It comes through the organiser's uplink; `llm-node mirror FOLDER` would relieve that."
        else:
            cause = "The organiser's node, which has it, is offline."
        return _bottleneck("data", f"Data. Peers lack new data {100 * lost:.0f} % of the time. {cause}")

    def exchanges(self) -> SwarmBottleneck | None:
        slow = [record for record in self.training if self._is_slow(record)]
        if not slow or len(slow) < MIN_SLOW_FRACTION * len(self.training):
            return None
        problem = f"Exchanges are too slow for {len(slow)} of {_peers(len(self.training))}"
        num_relayed = sum(record.num_relayed > 0 for record in slow)
        if 2 * num_relayed > len(slow):
            remedy = "An open port would help, or a relay on a fast server (docs/guides/network.md)."
            return _bottleneck("relays", f"Relays. {problem}, mostly for relayed ones. {remedy}")
        remedy = "They train on, but average less often. `llm-node doctor LINK` measures a connection."
        return _bottleneck("uplinks", f"Uplinks. {problem}. {remedy}")

    def weights(self) -> SwarmBottleneck | None:
        late = [record for record in self._trainers if record.state == "joining" and record.joining_s > MAX_WAIT_S]
        if len(late) < MIN_UNVERIFIED:
            late = list(filter(self._counts, late))
        if not self._is_notable(len(late)):
            return None
        seconds = median(record.joining_s for record in late)
        text = f"Probably downloads of weights. {_peers(len(late))} still joining after about {duration(seconds)}."
        if self._facts.manifest.initial_state.files and not self._facts.control.mirrors:
            text += " If the Hub does not offer the base model, `llm-node mirror FOLDER` would help."
        return _bottleneck("weights", text)

    def audits(self) -> SwarmBottleneck | None:
        """A few keys can use up the present budget, but they cannot make the largest one seem too small."""
        auditors = self._auditors
        if auditors.notes:
            number = auditors.num_waiting
            is_slow = (auditors.wait_s if number >= MIN_UNVERIFIED else auditors.min_wait_s) > MAX_WAIT_S
            wait = f"the last for about {duration(auditors.wait_s)}"
        else:
            standings = (self._reputations.standing(record) for record in self._trainers if record.state == "training")
            number = sum(standing == "pending" for standing in standings)
            is_slow = number >= MIN_UNVERIFIED or not self.training
            wait = "and no trusted node is auditing now"
        if not (is_slow and self._is_notable(number)):
            return None
        text = f"Audits. {_peers(number)} waiting to be verified, {wait}. A further trusted peer with a GPU would help."
        return _bottleneck("audits", text)

    def _counts(self, record: TrainerRecord) -> bool:
        return record.is_trusted or self._reputations.is_lately_verified(record.peer)

    def _is_notable(self, num_waiting: int) -> bool:
        return num_waiting > MIN_LOST_FRACTION * len(self.training)

    def _is_slow(self, record: TrainerRecord) -> bool:
        """A record lists only the exchanges with partners that count."""
        manifest = self._facts.manifest
        num_timeouts = sum(
            note.outcome == "timeout" and bool(note.partner) and not note.is_silent for note in record.recent
        )
        needed_s = exchange_plan(manifest).num_needed_partners * record.payload_s
        return num_timeouts >= 2 or needed_s > manifest.sync.planned_round_s


def _peers(number: int) -> str:
    return f"{number:,} peer{'s' * (number != 1)}"
