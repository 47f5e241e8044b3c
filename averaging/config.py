"""The numbers that steer how a swarm learns, each with its meaning and its source.

They are not settings: every peer uses `DEFAULT_CONFIG`, or `SITES_CONFIG` with local data.
A test or benchmark passes other values:

    Replica(theta, config=AveragingConfig(rule=RuleConfig(max_missed_factor=4)))

Most figures are from a small model and one seed. "Chosen, not measured" means that the value was
not compared with others. docs/contributors/decisions.md explains the rules.
A *period* is the time in which each slice is exchanged once.
"""

import math
from dataclasses import dataclass

from protocol.run.step_rule import MAX_SLOWNESS
from protocol.scale_model import scale


@dataclass(frozen=True, kw_only=True)
class RoundingConfig:
    """The expected distance to a partner, which sets the 4-bit steps (`LatticeCodec` in rule/codecs.py)."""

    headroom: float = 1.7
    """Expected distance to the next partner, divided by that to the last one. Chosen, not measured."""
    max_rise_factor: float = 2.0
    """One exchange multiplies the expected distance by at most this. Chosen, not measured."""
    min_fall_factor: float = 0.8
    """One exchange multiplies it by at least this. If a malicious partner doubles it, three honest
    ones undo that. Chosen, not measured."""


@dataclass(frozen=True, kw_only=True)
class RuleConfig:
    """The mean (rule/slice.py, rule/replica.py). The outer optimizers' hyperparameters are in protocol/run/sync_methods.py."""

    max_missed_factor: int = 2
    """The longest absence that has no effect, in multiples of `ExchangePlan.planned_period_s`. After a
    longer absence, each slice reports no tokens until it has averaged once, so that old weights do not pull
    the partners back. With churn, that raises the speed-up from 2.6 to 3.2. Other values were not measured."""
    weights_by_tokens: bool = True
    """Whether peers count by their tokens in the mean, instead of equally."""
    rounding: RoundingConfig = RoundingConfig()


@dataclass(frozen=True, kw_only=True)
class SwarmSizeConfig:
    """The effective size of the swarm (rule/swarm_size.py)."""

    max_size: float = 32.0
    """The largest size, whatever partners claim. Chosen so that false claims do little harm: a
    single peer at this limit ends with a loss of 2.94 instead of 2.90."""
    max_slowness: float = MAX_SLOWNESS
    """A partner counts as at most this many times as fast as we are. Source: as `max_size`."""
    max_change_per_round: float = math.sqrt(2.0)
    """Largest factor by which the size and the slowness change. Chosen, not measured."""
    num_remembered_rounds: int = 8
    """A partner counts for this many rounds. So with fewer partners per round, a large swarm counts
    as smaller. This is intended, since its weights mix more slowly. Chosen, not measured."""


@dataclass(frozen=True, kw_only=True)
class EmaConfig:
    """The EMA of the weights that users and new peers get (node/rounds/training_state.py)."""

    fraction_of_run: float = 1 / 8
    """The EMA covers about this fraction of all rounds so far.
    At a constant learning rate, `1m` has a loss of 2.55 with it, and 2.72 without. Other values were not measured."""
    max_span_factor: int = 16
    """The longest time that it covers, in multiples of `ExchangePlan.planned_period_s`. Chosen, not measured."""


@dataclass(frozen=True, kw_only=True)
class AdmissionConfig:
    """Limits on a partner's distance and weight (defence/admission.py).

    All values are chosen, not measured. A limit that follows only our own progress refuses most fast partners.
    One that follows only the partners' distances lets an attacker raise the loss tenfold or more.
    """

    history_length: int = 16
    """Number of accepted exchanges whose distances are remembered."""
    headroom: float = 1.25
    """Updates are clipped at this many times the median distance. Honest partners exceed the median
    mainly while the swarm's steps grow."""
    clip_factor: float = 3.0
    """The limit for clipping is at most this many times our own progress in a period."""
    uses_peak_motion: bool = False
    """Whether the limit is `clip_factor` times our largest progress in a period instead. If peers take no step in most
    periods, the medians are near zero, and every step would be clipped."""
    refuse_factor: float = 3.0
    """A partner beyond this many times the limit is far away."""
    near_majority: float = 2 / 3
    """A far partner is refused if more than this fraction of the other recent partners was near.
    With a fixed limit, honest peers with a high learning rate refuse each other."""
    num_recent_exchanges: int = 8
    """Number of exchanges that `near_majority` refers to. Older partners may have left. If they
    still counted, the only remaining partner could be refused forever."""
    newcomer_weight: float = 0.25
    """Weight of a partner that was never accepted before, if the other recent ones are well known."""
    num_newcomer_exchanges: int = 10
    """Accepted exchanges after which a partner has its full weight."""
    max_token_ratio: float = 64.0
    """No peer's fraction of the mean is more than this many times that of another."""
    diverged_factor: float = 30.0
    """A distance above this many times the limit shows that a peer has diverged. Clipped updates
    would take too long to reduce such a distance."""
    num_diverged_exchanges: int = 4
    """Number of such exchanges in a row after which this peer counts as diverged."""
    num_diverged_partners: int = 2
    """Different partners in these exchanges. With only one, either of the two may have diverged."""
    weak_evidence_weight: float = 1 / 4
    """Weight of such an exchange if the payload was unreadable or passed the loss check. The partner
    may be healthy: perhaps it rounded too finely, or has trained much more than we have."""


@dataclass(frozen=True, kw_only=True)
class LossCheckConfig:
    """When the loss check is made, and what passes (defence/partner_checks.py)."""

    unequal_token_ratio: float = 2.0
    """A partner with more than this many times our tokens is checked. Chosen, not measured."""
    max_trusted_loss_rise: float = 0.03
    """With a trusted partner, the loss may rise by this fraction, because the loss on a short text is
    noisy. It is multiplied by the swarm's factor for the learning rate, because higher learning rates make
    honest weights noisier too. Chosen, not measured."""
    max_public_loss_rise: float = 0.005
    """With a public partner, or an outlier after the last step, the loss may rise by this fraction.
    Set between measured honest and reversed updates. Honest ones lower the loss in 98 % of the checks."""
    max_relative_distance: float = 8.0
    """Partners beyond this many times the norm of our weights get no check. At first, a fast
    peer's weights become several times as large as a slow one's. Chosen, not measured."""


@dataclass(frozen=True, kw_only=True)
class HarmConfig:
    """The bound on steady harm (defence/steady_harm.py).

    The values are set between measured honest partners and attackers, with equal peers and tiny models. The cosine with a
    partner's earlier differences is 0.1 to 0.5 if it is honest, and 0.4 if it drifts. The cosine with the weights is 0.05,
    and 0.2 to 0.45. So the second cosine finds most attackers, and a drift that keeps the norm can stay below the bound.
    """

    decay: float = 0.85
    """The fraction of a partner's earlier differences that is kept from one measurement to the next."""
    max_persistence: float = 0.5
    max_growth: float = 0.2
    """Honest partners stay below these two cosines. Only the excess over them is added up."""
    max_excess: float = 1.0
    """A partner is harmful if the sum of its excess in all n slices is more than √n times this. Honest ones reach 0.57."""


@dataclass(frozen=True, kw_only=True)
class ReputationConfig:
    """Verdicts on public peers (defence/reputations.py). Each `_factor` gives a time, as a multiple of
    `ExchangePlan.planned_period_s`.
    Unless noted, the values are chosen, not measured."""

    evidence_to_pass: float = 5.0
    """A peer that has not trained reaches this with a probability below e⁻⁵."""
    evidence_to_fail: float = 4.0
    evidence_of_missing_proof: float = 2.0
    max_missed_proofs: int = 3
    """A pass ends when its peer has missed this many proofs. One or two may be the fault of the auditor's connection."""
    max_doublings: int = 6
    """Harmful peers double `evidence_to_pass` for the newcomers of their invitation at most this often."""
    verified_per_excused: int = 16
    """One harmful peer per this many verified ones doubles nothing, because an honest crowd has some faulty GPUs."""
    max_unaudited_harmful: int = 3
    """In a run without audits, no peer of an invitation counts while it has this many harmful ones."""
    first_pass_factor: float = 16.0
    max_pass_factor: float = 128.0
    """How long a pass holds. Each further one holds up to twice as long as the last."""
    renewal_fraction: float = 0.75
    """The next audit is due within this fraction of that time."""
    max_failure_factor: float = 32.0
    harmful_factor: float = 128.0
    speed_margin: float = 1.5
    """A verified peer's tokens count up to this many times the speed that its last audit has shown."""
    first_chance: float = 2.0
    """A new peer's chance to be a candidate in a round. Values above 1 count as 1, and are a reserve against rare
    failures: an honest peer that waits for a silent candidate also seems silent."""
    max_chance: float = 4.0
    min_chance: float = 1 / 16
    success_factor: float = 2.0
    failure_factor: float = 1 / 4
    """An exchange multiplies the chance by one of these. So a peer that fails half of the time is seldom drawn.
    If one success restored the full chance, such attackers would leave 47 % of the honest peers' gain, instead of 87 %."""


@dataclass(frozen=True, kw_only=True)
class AuditConfig:
    """Audits of public peers (node/audits/). The benchmark `attack` measures them."""

    num_sequences: int = 24
    """The claimed sequences in an audit, each with one control sequence. Smaller claims are ignored."""
    max_weights: int = (1 << 22) // scale()
    """A proof covers at most this many weights, and at most as many as a slice. Chosen for a download of 2 MB."""
    min_shift: float = 0.02
    max_shift: float = 0.1
    """The progress is scaled to a norm between these fractions of that of the weights. From 0.01 to 0.2, results were alike."""
    honest_auc: float = 0.8
    """How often an honest peer's claimed sequence is expected to beat a control sequence. 0.85 and more were measured."""
    evidence_scale: float = 2 / 3
    """A margin for sequences that are not independent. Chosen, not measured."""
    max_loss_fraction: float = 0.7
    """Audits with weights whose loss is above this fraction of random guessing also miss honest peers."""
    time_fraction: float = 0.03
    """The fraction of the trusted and verified peers' training that audits may cost (node/audits/budget.py)."""
    max_time_fraction: float = 0.5
    """The most that this may take of one trusted trainer's time."""
    bootstrap_time_fraction: float = 1 / 3
    """The fixed fraction of the bootstrap node, which does not train."""
    max_flops: float = 1e15
    """No volunteer is believed to compute faster. This limits the harm of a pass by luck."""
    traffic_fraction: float = 0.05
    """Downloads for audits may take this fraction of `sync.uplink_mbit`, and as much again for each verified peer."""
    max_traffic_fraction: float = 2.0
    """The limit for one auditor. A home's downlink is usually several times its uplink. Both are chosen, not measured."""

    @property
    def training_sequences(self) -> float:
        """An audit costs as much as training this many sequences: four forward passes per pair, instead of three passes."""
        return 4 * self.num_sequences / 3


@dataclass(frozen=True, kw_only=True)
class DefenceConfig:
    """The defence against bad updates (defence/)."""

    max_unreadable_fraction: float = 0.5
    """An update with a larger fraction of unreadable blocks is refused. Chosen, not measured."""
    admission: AdmissionConfig = AdmissionConfig()
    loss_check: LossCheckConfig = LossCheckConfig()
    harm: HarmConfig = HarmConfig()
    reputation: ReputationConfig = ReputationConfig()
    audit: AuditConfig = AuditConfig()


@dataclass(frozen=True, kw_only=True)
class UplinkConfig:
    """How many partners fit into a round (matchmaking/uplink_capacity.py).

    All values are chosen, not measured.
    """

    max_busy_fraction: float = 0.75
    """The transfers should keep the uplink busy for at most this fraction of the time."""
    probe_interval_rounds: int = 16
    """Once in this many rounds, a capacity such as 1.5 payloads counts as 2 partners instead of 1. The
    measured capacity is too low if all partners were slower, and only such a probe can show that."""
    max_interval_factor: int = 8
    """About the longest time that a peer sits out, whatever its uplink and quota, in multiples of `sync.planned_round_s`."""
    num_measurements: int = 5
    """A peer sits out rounds only while none of this many measurements was fast, because its partners
    may have been the cause. If all were timeouts, it takes part as seldom as possible, because each
    probe also costs another peer a partner."""


@dataclass(frozen=True, kw_only=True)
class MatchmakingConfig:
    """The search for partners (averager.py, partner_pool.py, matchmaking/)."""

    search_time_fraction: float = 0.5
    """A peer that has a partner stops searching for further ones after this fraction of the time to the
    deadline. Chosen, not measured."""
    answer_time_fraction: float = 0.25
    """A candidate that has kept us waiting for this fraction of that time is tried last.
    Chosen, not measured."""
    head_start_fraction: float = 0.6
    """Unverified partners wait for our other exchanges for at most this fraction of that time.
    Set above the half round that those need on the expected uplink."""
    coarser_payload_ratio: float = 1.5
    """A partner that expects this many times our distance might not be able to read our payload, so it
    gets a coarser one. With a ratio of 2, very unequal peers refuse 11 of 1,376 updates instead of 89."""
    uplink: UplinkConfig = UplinkConfig()


@dataclass(frozen=True, kw_only=True)
class PaceConfig:
    """The length of a round (pace.py). Unless noted, the values are chosen, not measured."""

    busy_fraction: float = 0.65
    """The needed partners should keep an uplink busy for this fraction of a round. It is below
    `UplinkConfig.max_busy_fraction`, at which a peer takes fewer partners."""
    served_fraction: float = 2 / 3
    """Rounds are long enough for the peers that do this fraction of the training."""
    included_fraction: float = 0.97
    """The peers that do this fraction of the training can still finish one exchange in time."""
    min_peers_for_pairs: float = 12.0
    """From this effective size, rounds have room for one partner instead of two, and so are half as long.
    Set between a tie at 8 peers and a gain of 0.03 in loss at 32."""
    max_averaging_fraction: float = 0.1
    """Packing and averaging may take this fraction of a peer's time."""
    max_periods: int = 2000
    """Rounds are not shortened to give a run more periods than this. 400 were measured to help."""
    ample_efficiency: float = 0.99
    """Nor are they shortened once the scaling law gives this efficiency. Two peers reach it with about 100 periods."""
    shortest_s: float = 1.5
    """The limit on any network. Peers on busy machines are not punctual enough for shorter rounds."""
    num_round_trips: int = 25
    """A round with two partners lasts this many round trips. Finding them takes about ten, which must fit into half a round.
    With 15, half of the exchanges fail."""
    assumed_round_trip_s: float = 0.2
    """The latency before any measurement. It is also assumed for public peers, whose claims must not move the pace."""
    fast_uplink_factor: float = 5.0
    """The shortest round of a run suits an uplink that is this many times as fast as `sync.uplink_mbit`."""
    longest_factor: float = 4.0
    """The longest round, in multiples of `sync.planned_round_s`."""
    min_change_factor: float = 1.15
    """A smaller change is not worth an amendment."""
    congestion_factor: int = 4
    """Rounds become longer only if they were too short for this long, in multiples of `sync.planned_round_s`.
    With 0 or 2, each upload of a snapshot makes the length of the rounds swing."""
    num_settling_rounds: int = 6
    """Rounds after a change in which the peers measure again."""


@dataclass(frozen=True, kw_only=True)
class AveragingConfig:
    """All sections. `TrainingState` and `Replica` pass each of their parts its own section."""

    rule: RuleConfig = RuleConfig()
    swarm_size: SwarmSizeConfig = SwarmSizeConfig()
    ema: EmaConfig = EmaConfig()
    pace: PaceConfig = PaceConfig()
    defence: DefenceConfig = DefenceConfig()
    matchmaking: MatchmakingConfig = MatchmakingConfig()


DEFAULT_CONFIG = AveragingConfig()
SITES_CONFIG = AveragingConfig(
    rule=RuleConfig(weights_by_tokens=False), defence=DefenceConfig(admission=AdmissionConfig(uses_peak_motion=True))
)
"""Sites rest between their steps (protocol/run/sites.py), and are all trusted. With a mean that is weighted by tokens,
the model learns none of the smallest site's answers."""
