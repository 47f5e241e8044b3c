"""Faults that are put into the nodes on purpose. If the stories do not find one, they would miss real faults of its kind."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from bootstrap.checkpoints.approval import Approval
from node.checkpoints.own_checkpoints import Checkpoints
from node.peer.ending import Ending
from node.peer.hand_over import NewestSnapshot
from node.peer.training_phase import TrainingPhase
from node.pipeline.controller import MachineFacts
from node.status import store
from node.swarm.announcement import Announcement
from node.swarm.run_state import RunState
from protocol.run.choice import Candidate, Choice, LossPolicy, choose
from protocol.run.control import Control
from protocol.run.ledger import Ledger
from protocol.run.rollbacks import same_history
from tests.faults.machines import patch, replace_everywhere


def _weights_by_round() -> None:
    """The weights of the higher round win, and a peer's ledger survives when its weights are replaced."""

    def by_round(candidates: Iterable[Candidate], policy: LossPolicy) -> Choice:
        winner, *losers = sorted(set(candidates), key=lambda one: (one.num_rollbacks, one.round, one.status, one.root))[
            ::-1
        ]
        return Choice(winner, dict.fromkeys(losers, "it is from an earlier round"))

    replace_everywhere(choose, by_round)
    patch(RunState, "load_weights", lambda load, run, state, *end: load(run, _united(run.facts.trained, state), *end))


def _united(ledger: Ledger, state: Any) -> Any:
    ledger.merge(state)
    return ledger.state


def _data_counts_without_weights() -> None:
    """A peer counts the data of all peers that it sees as trained, even if it never averages with them."""

    def run_phase(original: Callable[..., Any], phase: TrainingPhase, *args: Any, **kwargs: Any) -> Any:
        run = phase._session.run

        async def count() -> None:
            run.facts.trained.merge(run.facts.ledger.state)

        phase._session.node.on_heartbeat(count)
        return original(phase, *args, **kwargs)

    patch(TrainingPhase, "run", run_phase)


def _submission_assumed() -> None:
    """A peer says that the organiser has its model as soon as the run has any approved checkpoint."""

    def outcome(original: Callable[..., Any], ending: Ending) -> Any:
        return replace(original(ending), is_approved=ending._run.facts.control.approved is not None)

    patch(Ending, "outcome", outcome)


def _adopted_model_not_saved() -> None:
    """A peer saves its final model only once, and not again after it has adopted that of the others."""

    async def save(original: Callable[..., Any], checkpoints: Checkpoints, state: Any, *, final: bool = False) -> bool:
        if vars(checkpoints).get("has_saved_final"):
            return True
        is_saved: bool = await original(checkpoints, state, final=final)
        vars(checkpoints)["has_saved_final"] = is_saved and final
        return is_saved

    patch(Checkpoints, "save", save)


def _no_approval_after_rollback() -> None:
    """The bootstrap node keeps its count of rollbacks from its start, so that it approves nothing after the next one."""

    async def approve(
        original: Callable[..., Any], approval: Approval, *args: Any, seen: Control, **kwargs: Any
    ) -> Any:
        first = vars(approval).setdefault("first_control", seen)
        return same_history(first, seen) and await original(approval, *args, seen=seen, **kwargs)

    patch(Approval, "_approve", approve)


def _takeover_without_waiting() -> None:
    """Machines never wait for the newer weights of an absent one."""
    patch(MachineFacts, "training_s", lambda *_: 0.0)


def _leaving_without_hand_over() -> None:
    """A peer that stops assumes that other nodes have its training."""
    patch(NewestSnapshot, "are_shared", lambda *_: True)


def _credit_of_one_session() -> None:
    """A peer that returns counts from zero, and the other nodes believe it."""
    patch(Announcement, "continue_from", lambda *_: None)
    replace_everywhere(store._with_total_credit, lambda record, _: record)


PLANTED: dict[str, Callable[[], None]] = {
    "weights_by_round": _weights_by_round,
    "data_counts_without_weights": _data_counts_without_weights,
    "submission_assumed": _submission_assumed,
    "adopted_model_not_saved": _adopted_model_not_saved,
    "no_approval_after_rollback": _no_approval_after_rollback,
    "takeover_without_waiting": _takeover_without_waiting,
    "leaving_without_hand_over": _leaving_without_hand_over,
    "credit_of_one_session": _credit_of_one_session,
}
