"""`SwarmCallback`: lets `transformers.Trainer`, and so the trainers of trl, take part in a run."""

from typing import Any

from transformers import TrainerCallback

from llm_node.api.errors import RunEnded
from llm_node.api.swarm import Swarm


class SwarmCallback(TrainerCallback):  # type: ignore[misc]
    """Joins the run when training begins, and leaves when it ends. If the run ends first, training stops.

    The arguments are those of `Swarm`, without the model and the optimizer. If `train` raises an exception, the peer leaves
    when the script ends, at the next `train`, or with `close`.

    Attributes:
        swarm: None before training begins.
    """

    def __init__(self, link: str, **options: Any) -> None:
        self.swarm: Swarm | None = None
        self._link = link
        self._options = options
        self._loss: float | None = None
        self._can_step = False
        """Not outside `train`, and not inside `Swarm.step`, whose `loss` may call the Trainer's `evaluate`."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.close()
        self.swarm = Swarm(self._link, given["model"], given.get("optimizer"), **self._options).__enter__()
        self._can_step = True

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._step(args.train_batch_size * args.gradient_accumulation_steps, control)

    def on_prediction_step(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._step(0, control)  # otherwise a long evaluation would miss exchanges

    def _step(self, samples: int, control: Any) -> None:
        if self.swarm is None or not self._can_step:
            return
        self._can_step = False
        try:
            self.swarm.step(samples, loss=self._loss)
            self._can_step = True
        except RunEnded:
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float] | None = None, **given: Any) -> None:
        self._loss = (logs or {}).get("loss", self._loss)

    def on_train_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.close()

    def close(self) -> None:
        """Leave the run."""
        self._can_step = False
        if self.swarm is not None:
            self.swarm.close()
