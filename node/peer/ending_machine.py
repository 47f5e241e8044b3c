"""The end of a run for one peer, as a state machine without input and output. All nodes agree on the best model.

    LAST_ROUND_DONE ─► AVERAGING ─┬─► READY ─► CHOOSING ⇄ WAITING ─► SUBMITTING ─► LEAVING ─► DONE
    MIXING ─────► STOPPED_EARLY ──┘

The trusted peer that reports the lowest loss publishes its weights as its *result*. If it does not, the next one does.
The others adopt this result, unless their own weights win against it (protocol/run/choice.py). Then they publish
those. All stay until the bootstrap node has signed a final model, and adopt that one. It may be an earlier checkpoint.
In a swarm with several buckets, a peer reads all of them before it publishes, so that the whole swarm has one result.
The lower path is for a peer that stops training before the run is over (stopped_script.py). Its result is not finished.

`advance` takes the first row of TRANSITIONS whose condition holds. ending_facts.py has its input, and ending.py
performs its actions. Every loop has a deadline, except that MIXING lasts as long as other peers train.
Deadlines count from the last progress of a transfer (ending_progress.py), and grow with the times that the nodes report
for an evaluation. They are checked between two actions, so a download or a full disk can delay the end.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto

from node.checkpoints.sharing import drawn_order
from node.peer.ending_facts import EndingFacts, has_averaged
from protocol.deadlines import AGREEMENT_S, PATIENCE_S
from protocol.identity import PeerId
from protocol.run.invitations import is_organisers_peer
from protocol.run.loss_scale import loss_tolerance
from protocol.run.manifest import Manifest
from protocol.run.records import TrainerRecord
from protocol.run.sizes import deadlines_of, exchange_plan

VARIANCE_REDUCTION = 64
"""The final averaging shrinks the variance between the replicas by about this factor.
That takes equally long in a swarm of any size."""


class EndingStep(Enum):
    """Where a peer is in the ending."""

    MIXING = auto()  # it no longer trains, but its rounds go on until it has the training of all trusted peers
    STOPPED_EARLY = auto()  # its rounds have stopped, but the run is not over
    LAST_ROUND_DONE = auto()  # a peer that starts again with finished weights, also days later, begins here too
    AVERAGING = auto()  # the replicas average without training, until they are close to each other
    READY = auto()  # from now on, only another peer's result can change its weights
    CHOOSING = auto()  # it tries to get a result
    WAITING = auto()  # between two such attempts
    SUBMITTING = auto()  # it stays for the bootstrap node and the other peers, and still takes a better result
    LEAVING = auto()
    DONE = auto()


class EndingAction(Enum):
    """What a peer does during a transition."""

    RESTART_MIXING = auto()  # count the rounds of MIXING from now
    SLEEP = auto()  # until the directory is read again, or a round is done
    WIND_DOWN = auto()  # finish the exchanges in progress
    END_TRAINING = auto()  # add the newest training to the weights that are averaged and published
    BEGIN_AVERAGING = auto()
    EXCHANGE = auto()  # average one slice
    FINALIZE = auto()  # keep the weights or their EMA, and mark them if they are finished
    HEARTBEAT = auto()
    POLL = auto()  # a heartbeat, and then a pause
    SURVEY = auto()  # read all buckets of the directory; a trusted peer also puts its record there
    PUBLISH = auto()
    COMPARE = auto()  # download `next_result`, and adopt it unless this peer's weights win
    SKIP_PUBLISHER = auto()  # give the next peer its turn
    BEGIN_SUBMISSION = auto()
    CUT_OFF = auto()  # ignore the other peers' ledgers, so that this peer trains on the data that its weights lack


@dataclass(frozen=True, slots=True, kw_only=True)
class EndingState:
    """All that the machine remembers."""

    step: EndingStep
    began_s: float
    deadline_s: float
    """The end of the averaging, and later of the present publisher's turn."""
    leave_at_s: float = math.inf
    """The end of the submission, without the time for evaluations."""
    mixing_since: int = 0
    """`rounds_done` when a trusted peer last trained."""
    exchanges: range = range(0)
    """The rounds of the averaging that have not begun."""
    surveyed_at_s: float = -math.inf
    has_published: bool = False
    skipped: frozenset[PeerId] = frozenset()
    """The publishers that have let their turn pass."""
    skips_unverified: bool = False
    """Unverified publishers get only one turn together, because an attacker can always make new keys."""


# ---- conditions


def _otherwise(state: EndingState, facts: EndingFacts) -> bool:
    return True


def _needs_no_mixing(state: EndingState, facts: EndingFacts) -> bool:
    """No other trusted peer is there, or one of them has a result for all."""
    results = {record.result.root for record in facts.trusted_trainers if record.result is not None}
    return not facts.trusted_trainers or (facts.run_has_averaging and bool(results - facts.refused))


def _others_train(state: EndingState, facts: EndingFacts) -> bool:
    return not facts.are_others_done


def _is_mixed(state: EndingState, facts: EndingFacts) -> bool:
    num_rounds = facts.num_slices * _num_mixing_periods(len(facts.trusted_trainers))
    return not facts.run_has_averaging or facts.rounds_done >= state.mixing_since + num_rounds


def _has_newest_weights(state: EndingState, facts: EndingFacts) -> bool:
    return facts.are_others_done and (facts.has_trained or bool(facts.trusted_trainers))


def _is_finished(state: EndingState, facts: EndingFacts) -> bool:
    return facts.is_finished


def _should_average(state: EndingState, facts: EndingFacts) -> bool:
    return facts.run_has_averaging and not facts.has_finished_model and bool(facts.partners)


def _should_exchange(state: EndingState, facts: EndingFacts) -> bool:
    is_useful = facts.is_over and (facts.member.is_trusted or not facts.has_finished_model)
    has_work = bool(state.exchanges and facts.partners) and not _is_near_mean(state, facts)
    return is_useful and has_work and _has_time(state, facts)


def _is_near_mean(state: EndingState, facts: EndingFacts) -> bool:
    """Two peers have their mean after one full average of each slice. Otherwise an average with n partners divides the
    variance by about n + 1."""
    if len(facts.partners) == 1 and facts.num_full_averages >= facts.num_slices:
        return True
    num_periods = (state.exchanges.start - facts.round) // facts.num_slices
    reduction = math.pow(1 + exchange_plan(facts.manifest).num_needed_partners, num_periods)
    return facts.is_complete and reduction >= VARIANCE_REDUCTION


def _needs_no_common_model(state: EndingState, facts: EndingFacts) -> bool:
    return facts.has_whole_model and not facts.run_has_averaging


def _has_run_changed(state: EndingState, facts: EndingFacts) -> bool:
    """For example, the organiser has made it longer."""
    return facts.is_over != facts.was_over


def _should_publish(state: EndingState, facts: EndingFacts) -> bool:
    if facts.result is not None or not facts.may_publish:
        return False
    if facts.has_won or (facts.was_finished and facts.has_ended):
        return True
    is_own_turn = facts.was_finished or facts.has_ended or publisher(state, facts) == facts.peer
    compares_first = _sees_other_result(state, facts) and (facts.has_ended or _has_time(state, facts))
    return is_own_turn and not compares_first


def _should_survey(state: EndingState, facts: EndingFacts) -> bool:
    """Before it publishes, a peer looks for a better publisher in the other buckets. Afterwards it looks for rival results,
    unless it is a public peer whose result only the bootstrap node would download."""
    if not facts.has_buckets or facts.has_ended or facts.now_s < state.surveyed_at_s + PATIENCE_S:
        return False
    if facts.result is None:
        return _should_publish(state, facts)
    return state.has_published and (facts.member.is_trusted or facts.bootstrap is None)


def _sees_other_result(state: EndingState, facts: EndingFacts) -> bool:
    return facts.next_result(state.deadline_s) is not None


def _has_result(state: EndingState, facts: EndingFacts) -> bool:
    return facts.result is not None


def _has_time(state: EndingState, facts: EndingFacts) -> bool:
    return facts.now_s < max(state.deadline_s, facts.progress_at_s + deadlines_of(facts.manifest).turn_s)


def _is_turn_of_another(state: EndingState, facts: EndingFacts) -> bool:
    return publisher(state, facts) not in (None, facts.peer)


def _expects_no_result(state: EndingState, facts: EndingFacts) -> bool:
    if facts.result is not None:
        return False
    has_source = publisher(state, facts) is not None or facts.expects_approved_result
    return not has_source or (facts.has_ended and not facts.is_finished)


def _is_time_to_leave(state: EndingState, facts: EndingFacts) -> bool:
    """The bootstrap node may first wait for the peers' evaluations, and then make its own."""
    leave_at_s = max(state.leave_at_s, facts.progress_at_s + deadlines_of(facts.manifest).upload_wait_s)
    return facts.now_s >= leave_at_s + 2 * facts.patience_s


def _is_needed_by_peers(state: EndingState, facts: EndingFacts) -> bool:
    """Another peer lacks this peer's result, and is downloading it or may still begin to."""
    if not facts.run_has_averaging:
        return False
    lacking = [
        r for r in facts.trainers.values() if not facts.is_own_result(r.result) and (facts.was_over or r.is_done)
    ]
    if any(record.is_trusted or (facts.was_over and not facts.has_ended) for record in lacking):
        until_s = max(state.deadline_s, facts.progress_at_s + deadlines_of(facts.manifest).stall_s)
        return facts.now_s < until_s + (0.0 if facts.has_ended else facts.patience_s)
    # Public peers can also get the model from the bootstrap node, and those in other buckets from their neighbours.
    return facts.was_over and bool(lacking or facts.has_buckets) and facts.now_s < facts.progress_at_s + PATIENCE_S


def _is_result_settled(state: EndingState, facts: EndingFacts) -> bool:
    """The bootstrap node has decided on this peer's result, or it cannot decide."""
    if facts.result is None:
        return False
    if not facts.was_over:  # hand_over.py takes it to the bootstrap node
        return True
    if not facts.may_get_approval:
        # The peers with the rest of the model may still measure its loss.
        # And a peer that has just returned with its result may not have the bootstrap node's record yet.
        should_stay = not facts.has_whole_model or (facts.was_finished and facts.bootstrap is None)
        return not should_stay or facts.now_s >= state.began_s + AGREEMENT_S
    return facts.is_approved or (facts.is_rejected(state.deadline_s) and not facts.expects_other_final_model)


def _lacks_finished_weights(state: EndingState, facts: EndingFacts) -> bool:
    return facts.is_over and not facts.is_finished


# ---- the table

_Row = tuple[Callable[[EndingState, EndingFacts], bool], list[EndingAction], EndingStep]

TRANSITIONS: dict[EndingStep, list[_Row]] = {
    EndingStep.MIXING: [
        (_needs_no_mixing, [], EndingStep.STOPPED_EARLY),
        (_others_train, [EndingAction.RESTART_MIXING, EndingAction.SLEEP], EndingStep.MIXING),
        (_is_mixed, [EndingAction.WIND_DOWN], EndingStep.STOPPED_EARLY),
        (_otherwise, [EndingAction.SLEEP], EndingStep.MIXING),
    ],
    EndingStep.STOPPED_EARLY: [
        (_has_newest_weights, [EndingAction.END_TRAINING], EndingStep.READY),
        (_otherwise, [], EndingStep.DONE),
    ],
    EndingStep.LAST_ROUND_DONE: [
        (_is_finished, [EndingAction.FINALIZE], EndingStep.READY),
        (_should_average, [EndingAction.END_TRAINING, EndingAction.BEGIN_AVERAGING], EndingStep.AVERAGING),
        (_otherwise, [EndingAction.END_TRAINING, EndingAction.FINALIZE], EndingStep.READY),
    ],
    EndingStep.AVERAGING: [
        (_should_exchange, [EndingAction.EXCHANGE], EndingStep.AVERAGING),
        (_otherwise, [EndingAction.FINALIZE], EndingStep.READY),
    ],
    EndingStep.READY: [
        (_needs_no_common_model, [], EndingStep.DONE),
        (_otherwise, [EndingAction.HEARTBEAT], EndingStep.CHOOSING),
    ],
    EndingStep.CHOOSING: [
        (_has_run_changed, [], EndingStep.LEAVING),
        (_should_survey, [EndingAction.SURVEY], EndingStep.CHOOSING),
        (_should_publish, [EndingAction.PUBLISH], EndingStep.WAITING),
        (_sees_other_result, [EndingAction.COMPARE], EndingStep.WAITING),
        (_expects_no_result, [], EndingStep.LEAVING),
        (_otherwise, [], EndingStep.WAITING),
    ],
    EndingStep.WAITING: [
        (_has_result, [EndingAction.BEGIN_SUBMISSION, EndingAction.POLL], EndingStep.SUBMITTING),
        (_has_time, [EndingAction.POLL], EndingStep.CHOOSING),
        (_is_turn_of_another, [EndingAction.SKIP_PUBLISHER, EndingAction.POLL], EndingStep.CHOOSING),
        (_otherwise, [EndingAction.BEGIN_SUBMISSION, EndingAction.POLL], EndingStep.SUBMITTING),
    ],
    EndingStep.SUBMITTING: [
        (_has_run_changed, [], EndingStep.LEAVING),
        (_is_time_to_leave, [], EndingStep.LEAVING),
        (_should_survey, [EndingAction.SURVEY], EndingStep.SUBMITTING),
        (_should_publish, [EndingAction.PUBLISH, EndingAction.POLL], EndingStep.SUBMITTING),
        (_sees_other_result, [EndingAction.COMPARE, EndingAction.POLL], EndingStep.SUBMITTING),
        (_expects_no_result, [], EndingStep.LEAVING),
        (_is_needed_by_peers, [EndingAction.POLL], EndingStep.SUBMITTING),
        (_is_result_settled, [], EndingStep.LEAVING),
        (_otherwise, [EndingAction.POLL], EndingStep.SUBMITTING),
    ],
    EndingStep.LEAVING: [
        (_lacks_finished_weights, [EndingAction.CUT_OFF, EndingAction.HEARTBEAT], EndingStep.DONE),
        (_otherwise, [], EndingStep.DONE),
    ],
}
"""For each step, its rows in order: condition, actions, next step."""


def begin(step: EndingStep, facts: EndingFacts) -> EndingState:
    """The state of an ending that begins now."""
    deadline_s = facts.now_s + deadlines_of(facts.manifest).turn_s
    return EndingState(step=step, began_s=facts.now_s, deadline_s=deadline_s, mixing_since=facts.rounds_done)


def advance(state: EndingState, facts: EndingFacts) -> tuple[EndingState, list[EndingAction]]:
    """The next state, and the actions to perform before the next call. The step must not be DONE."""
    actions, step = next((actions, step) for holds, actions, step in TRANSITIONS[state.step] if holds(state, facts))
    for action in actions:
        state = _after(action, state, facts)
    return replace(state, step=step), actions


def _after(action: EndingAction, state: EndingState, facts: EndingFacts) -> EndingState:
    deadlines = deadlines_of(facts.manifest)
    match action:
        case EndingAction.RESTART_MIXING:
            return replace(state, mixing_since=facts.rounds_done)
        case EndingAction.BEGIN_AVERAGING:
            num_exchanges = facts.num_slices * (2 + _num_mixing_periods(len(facts.partners)))
            return replace(state, exchanges=range(facts.round, facts.round + num_exchanges))
        case EndingAction.EXCHANGE:
            return replace(state, exchanges=state.exchanges[1:])
        case (
            EndingAction.FINALIZE
        ):  # the first turn begins at the old deadline, because the publisher may average until then
            return replace(state, deadline_s=state.deadline_s + deadlines.turn_s)
        case EndingAction.HEARTBEAT:  # FINALIZE may have taken longer than the first turn
            return replace(state, deadline_s=max(state.deadline_s, facts.now_s + deadlines.turn_s))
        case EndingAction.SURVEY:
            return replace(state, surveyed_at_s=facts.now_s)
        case EndingAction.PUBLISH:
            return replace(state, has_published=True, surveyed_at_s=-math.inf)
        case EndingAction.SKIP_PUBLISHER:
            return replace(_without_publisher(state, facts), deadline_s=facts.now_s + deadlines.turn_s)
        case EndingAction.BEGIN_SUBMISSION:
            return replace(state, leave_at_s=max(facts.now_s, state.deadline_s) + deadlines.upload_wait_s)
    return state


def publisher(state: EndingState, facts: EndingFacts) -> PeerId | None:
    """The peer whose turn it is: trusted ones first, then verified ones, and among each the one with the lowest loss."""
    reported = {
        peer: (record.is_trusted, _ranked_record(record, facts))
        for peer, record in facts.trainers.items()
        if peer not in state.skipped and (record.is_trusted or peer in facts.verified or not state.skips_unverified)
    }
    if facts.may_publish:
        reported[facts.peer] = (
            facts.member.is_trusted,
            _ranked_loss(facts.reported_loss, facts.manifest, is_preferred=facts.is_organisers_peer),
        )
    ranks = {
        peer: (0 if is_trusted else 1 if peer in facts.verified else 2, loss)
        for peer, (is_trusted, loss) in reported.items()
    }
    return min(drawn_order(facts.manifest.run_id, facts.round, ranks), key=ranks.__getitem__, default=None)


def _ranked_record(record: TrainerRecord, facts: EndingFacts) -> float:
    """The organiser's peer keeps the first turn until it reports its final loss, because earlier losses are higher."""
    if record.is_trusted and has_averaged(record) and not record.end.is_finished:
        return math.inf  # it cannot publish
    is_preferred = is_organisers_peer(record.certificate)
    is_loss_old = record.heldout_round is not None and record.heldout_round < facts.round
    if is_preferred and is_loss_old and facts.was_over and not record.end.is_finished:
        return -math.inf
    return _ranked_loss(record.heldout_loss, facts.manifest, is_preferred=is_preferred)


def _ranked_loss(loss: float | None, manifest: Manifest, *, is_preferred: bool) -> float:
    """The organiser's peer is preferred unless it is clearly worse, because its weights reach the bootstrap node at once."""
    if loss is None:
        return math.inf
    if manifest.has_local_data:  # public text does not rank weights
        loss = 0.0
    return loss - loss_tolerance(loss) if is_preferred else loss


def _without_publisher(state: EndingState, facts: EndingFacts) -> EndingState:
    """Trusted peers without finished weights and unverified peers are all skipped at once."""
    late = publisher(state, facts)
    likely = {
        peer for peer, r in facts.trainers.items() if (r.end.is_finished if r.is_trusted else peer in facts.verified)
    }
    if late in likely:
        return replace(state, skipped=state.skipped | {late})
    return replace(state, skipped=state.skipped | (facts.trainers.keys() - likely), skips_unverified=True)


def _num_mixing_periods(num_others: int) -> int:
    """Averaging in pairs needs log2(number of peers) exchanges of each slice to reach all peers."""
    return math.ceil(math.log2(1 + num_others))
