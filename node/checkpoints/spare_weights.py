"""Two sets of weights that a peer keeps besides its checkpoints, so that the end of a run loses neither.

    best    those with the lowest held-out loss so far. They compete at the end (node/peer/ending.py).
    last    the peer's last weights, if the run ends with others. `llm-node export --last` writes them.

Snapshots cannot replace the first: they are as rare as their upload requires, and only a bootstrap node that is online
measures them. Each set is one checkpoint file without the optimizer's state. A copy in memory would not survive a restart.
"""

import contextlib
import math
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from model.formats.checkpoint import LoadedCheckpoint, load_newest, save_checkpoint
from node.checkpoints.own_checkpoints import history_in, ledger_in, notes_to_save
from node.rounds.learner import Learner
from node.storage.layout import RunFile
from node.swarm.run_state import RunState
from protocol.errors import CheckpointError
from protocol.helpers.time_account import spending
from protocol.run.choice import Candidate, choose
from protocol.run.ledger import num_used
from protocol.run.loss_scale import loss_tolerance
from protocol.run.records import NO_END, EarlierWeights, LedgerState
from protocol.run.rollbacks import same_history

MIN_GAIN_FRACTION = 0.5
"""The best weights are replaced only if the loss falls by this fraction of `loss_tolerance`. So a run of any length writes
them at most about a hundred times."""


class Best(NamedTuple):
    """The weights with the lowest loss, and their place in the run."""

    loss: float
    origin: EarlierWeights
    weights: dict[str, Tensor]


class SpareWeights:
    """The spare weights of one learner. All methods block, and survive a full or unreadable disk.

    Args:
        folder: the run's folder.
    """

    def __init__(self, folder: Path, *, learner: Learner, run: RunState) -> None:
        self._folder = folder
        self._state = learner.state
        self._facts = run.facts
        # Only the loss on data that all nodes share can rank weights, and a public peer's word does not count.
        is_shared = run.manifest.kind == "full_model" and not run.manifest.has_local_data
        self._keeps_best = is_shared and run.member.is_trusted
        self._lowest_loss: float | None = None
        """The loss of the best weights; None until their file has been read."""

    @spending("checkpoints")
    def keep_if_best(self, loss: float, num_tokens: int) -> None:
        """Call this right after `state.result` was measured on this many tokens. A pretrained base model competes too.

        Steps may go on meanwhile, because they do not change that vector.
        """
        facts = self._facts
        is_trained = bool(facts.trained.num_steps)
        if not self._keeps_best or facts.has_finished_weights or not (is_trained or facts.manifest.is_fine_tuning):
            return
        if self._lowest_loss is None:
            saved = self._load(RunFile.BEST_WEIGHTS)
            self._lowest_loss = math.inf if saved is None else saved.meta["loss"]
        if loss + MIN_GAIN_FRACTION * loss_tolerance(loss) < self._lowest_loss:
            untrained = {} if is_trained else {"round": 0, "ledger": LedgerState().model_dump_json()}
            if self._save(RunFile.BEST_WEIGHTS, {"loss": loss, "num_measured": num_tokens} | untrained):
                self._lowest_loss = loss

    @spending("checkpoints")
    def best_against(self, own: Candidate, *, final_round: int) -> Best | None:
        """The best weights, if they win against finished ones. Their loss must be lower by more than its noise."""
        if self._lowest_loss is not None and own.loss is not None and own.loss <= self._lowest_loss:
            return None  # as usual, so the file is not read
        if (saved := self._load(RunFile.BEST_WEIGHTS)) is None:
            return None
        facts = self._facts
        ledger = ledger_in(saved)
        best = replace(facts.unpublished(ledger, NO_END, round=saved.meta["round"]), loss=saved.meta["loss"])
        policy = facts.policy(final_round=final_round, num_tokens=saved.meta["num_measured"])
        if choose([best, own], policy).winner == own:
            return None
        origin = EarlierWeights(
            round=min(best.round, final_round - 1),
            num_units=num_used(ledger, facts.ledger.units),
            num_steps=ledger.num_steps,
        )
        return Best(saved.meta["loss"], origin, self._state.flat.saved_views(saved.tensors["theta"], saved.meta))

    def delete_best(self) -> None:
        """Call this when the bootstrap node has decided, so that they do not compete again."""
        shutil.rmtree(self._folder / RunFile.BEST_WEIGHTS, ignore_errors=True)
        self._lowest_loss = math.inf

    @spending("checkpoints")
    def keep_last(self) -> bool:
        """Call this before the ending replaces the weights. Returns whether the last weights can be exported.

        Without new training, the earlier file stays, because the present weights have already replaced the last ones.
        """
        saved = self._load(RunFile.LAST_WEIGHTS)
        return (saved is not None and saved.meta["tokens"] == self._state.tokens) or self._save(
            RunFile.LAST_WEIGHTS, {}
        )

    def _load(self, name: str) -> LoadedCheckpoint | None:
        with contextlib.suppress(CheckpointError):
            saved = load_newest(self._folder / name)
            if saved is not None and same_history(history_in(saved), self._state):
                return saved
        return None

    def _save(self, name: str, values: dict[str, Any]) -> bool:
        """All files have the same generation, so each replaces the one before it."""
        meta = self._state.saved_values() | notes_to_save(self._facts) | values
        with contextlib.suppress(CheckpointError):  # the next checkpoint warns of a full disk
            save_checkpoint(self._folder / name, {"theta": self._state.result}, meta, generation=0)
            return True
        return False
