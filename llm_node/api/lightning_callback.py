"""`LightningCallback`: lets Lightning's `Trainer` take part in a run."""

import importlib
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from llm_node.api.batches import reseed_globals, reseed_loader
from llm_node.api.trainer_peer import TrainerPeer

# Lightning has two names, and its Trainer accepts only callbacks of its own.
_is_old_name = "pytorch_lightning" in sys.modules and "lightning" not in sys.modules
_lightning = importlib.import_module("pytorch_lightning" if _is_old_name else "lightning.pytorch")
_Callback: Any = _lightning.Callback

FINAL_CHECKPOINT = "final.ckpt"


class LightningCallback(TrainerPeer, _Callback):  # type: ignore[misc]
    """Joins the run when `fit` begins, and gives this peer its own order of the data. If the run ends first, training stops.
    In either case, the final model is saved as `final.ckpt`, beside the Trainer's other checkpoints.

    The arguments are those of `Swarm`, without the model and the optimizer.

    Attributes:
        swarm: None before training begins.
    """

    _seed = _num_samples = _global_step = 0

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        """The script has split its data by now, but the loader has not drawn a batch."""
        self._seed = self._join(module, trainer.optimizers)
        rank_seed = torch.initial_seed()
        # Lightning gives this seed to its DistributedSampler, so it must be the same on all ranks.
        _lightning.seed_everything(self._seed, workers=os.environ.get("PL_SEED_WORKERS") == "1", verbose=False)
        torch.manual_seed(rank_seed)  # ranks that drew different noise must go on doing so
        reseed_globals(self._seed)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        reseed_loader(trainer.train_dataloader, self._seed)
        self._global_step = trainer.global_step
        self._num_samples = 0

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        self._num_samples += _batch_size(batch)
        if trainer.global_step == self._global_step:  # the gradients are still being accumulated
            return
        self._global_step = trainer.global_step
        self._step_or_stop(trainer, self._num_samples, loss=outputs.get("loss") if isinstance(outputs, dict) else None)
        self._num_samples = 0
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if 0 < trainer.max_steps <= trainer.global_step or (is_last_epoch and trainer.is_last_batch):
            self._finish()  # now, so that the last validation and checkpoints have the final model

    def on_validation_batch_end(self, trainer: Any, *args: Any, **given: Any) -> None:
        if not trainer.sanity_checking:
            self._step_or_stop(trainer, 0)  # otherwise a long validation would miss exchanges

    def _step_or_stop(self, trainer: Any, samples: int, *, loss: Any = None) -> None:
        if self._step(samples, loss=loss):
            trainer.should_stop = True
            # More steps would change the final model.
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._finish()
        folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        trainer.save_checkpoint(os.path.join(folder, FINAL_CHECKPOINT))

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        self.close()  # a `fit` without any step has no `on_train_end`

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self.close()


def _batch_size(batch: Any) -> int:
    """The length of the first tensor in the batch; 1 if there is none."""
    return next((len(tensor) for tensor in _tensors_in(batch) if tensor.dim()), 1)


def _tensors_in(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(item)
