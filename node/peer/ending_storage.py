"""What the ending of a finished run reads from the disk and writes to it, and what it tells the owner about that."""

import math
from collections.abc import Awaitable, Callable

from node.checkpoints.snapshots import Downloaded
from node.checkpoints.spare_weights import SpareWeights
from node.peer.little_change import LAST_WEIGHTS_HINT, earlier_model_text
from node.rounds.learner import Learner
from node.swarm.session import Session
from node.units import loss_text
from protocol.run.choice import Candidate
from protocol.run.loss_scale import loss_tolerance


class EndingStorage:
    """The spare weights of one ending. An argument `own` describes this peer's present weights.

    Args:
        save: saves a checkpoint. The ending calls it after the weights were replaced.
    """

    def __init__(
        self, session: Session, *, learner: Learner, spare: SpareWeights, save: Callable[[], Awaitable[None]]
    ) -> None:
        self.save = save
        self._session = session
        self._facts = session.run.facts
        self._learner = learner
        self._spare = spare
        self._has_returned = False

    async def return_to_best(self, own: Candidate, *, final_round: int) -> float | None:
        """Replace finished weights by the best ones that this peer has measured, if those win; then returns their loss.

        This happens once, because the bootstrap node may reject them.
        """
        session = self._session
        state = self._learner.state
        if self._has_returned:
            return None
        if (best := await session.compute.run(self._spare.best_against, own, final_round=final_round)) is None:
            return None
        self._has_returned = True
        last_loss = own.loss if own.loss is not None and math.isfinite(own.loss) else None
        is_overfit = last_loss is not None and state.losses.fits_training_data(session.progress.train_loss)
        text = earlier_model_text(
            session.manifest, best.origin, loss=best.loss, last_loss=last_loss, is_overfit=is_overfit
        )
        session.events.info("earlier_model", text, round=best.origin.round, loss=best.loss, last_loss=last_loss)
        await self._keep_last()
        await session.compute.run(state.adopt, best.weights, final_round)
        self._facts.earlier_weights = best.origin
        session.announcement.result = None
        return best.loss

    async def keep_if_valuable(self, own: Candidate, *, result: Downloaded, final_round: int) -> None:
        """Keep this peer's weights before a result replaces them, if they have trained further or have a clearly lower loss."""
        manifest = self._facts.manifest
        if self._facts.earlier_weights is not None or not self._learner.has_whole_model:
            return
        loss = None if manifest.has_local_data else own.loss  # public text does not rank a site's weights
        is_earlier = result.ref.round < final_round or result.ref.end.earlier is not None
        if loss is not None and result.loss is not None and loss + loss_tolerance(loss) < result.loss:
            text = f"This script's own weights have a loss of {loss_text(loss)}, and the run's have {loss_text(result.loss)}"
            if await self._keep_last() and manifest.kind == "custom":  # a script shows only warnings
                self._session.events.warn("own_weights_better", f"{text}. {LAST_WEIGHTS_HINT}")
        elif own.is_finished and is_earlier:
            await self._keep_last()

    async def _keep_last(self) -> bool:
        if is_kept := await self._session.compute.run(self._spare.keep_last):
            self._session.events.info("last_weights_kept", LAST_WEIGHTS_HINT)
        return is_kept
