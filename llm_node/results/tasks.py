"""Runs tasks of lm-evaluation-harness, the extra `tasks`. It gets each model as a temporary export."""

import contextlib
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.hardware.devices import all_devices, free_on, is_cpu
from model.hardware.memory import free_memory_bytes
from node.computing.device_choice import InferenceDevice, usable_device
from node.units import gibibytes
from protocol.errors import UserError, is_out_of_memory, one_line
from protocol.helpers.install_hints import require_package

_BYTES_PER_PARAMETER = 5
"""The weights in fp32, and a quarter more for the activations."""


def check_memory_for_tasks(trained: TrainedModel) -> None:
    """Raises UserError if neither the device nor RAM has room for the whole model in fp32."""
    needed_bytes = _BYTES_PER_PARAMETER * trained.manifest.model.num_parameters
    host_bytes = free_memory_bytes()
    free_bytes = max(host_bytes, free_on(all_devices(usable_device(trained.device))[0], host_bytes))
    if needed_bytes > free_bytes:
        raise UserError(
            f"--tasks loads the whole model, which needs about {gibibytes(needed_bytes)} of memory, and "
            f"{gibibytes(free_bytes)} are free; leave it out, or run lm-eval on an export on a larger machine"
        )


class TaskScore(NamedTuple):
    """`stderr` is None if the task has no standard error."""

    value: float
    stderr: float | None
    has_chat_template: bool


Scores = dict[tuple[str, str], TaskScore]
"""Scores by task and metric."""


class HarnessTasks:
    """Tasks of lm-evaluation-harness.

    Args:
        names: names of its tasks or groups, or paths of YAML files that define tasks.
        limit: the most examples of each task; None for all.

    Raises:
        UserError: the harness is not installed, or does not know a task.
    """

    def __init__(self, names: Sequence[str], *, limit: int | None) -> None:
        require_package("lm-eval", extra="tasks", purpose="--tasks")
        from lm_eval.tasks import TaskManager  # takes seconds

        self._names = list(names)
        self._limit = limit
        registered = [name for name in names if not os.path.isfile(name)]
        self._manager = TaskManager(include_defaults=bool(registered))
        if unknown := [name for name in registered if name not in self._manager.all_tasks]:
            raise UserError(f"there is no task {unknown[0]!r}; `lm-eval ls tasks` lists them")

    def scores(self, trained: TrainedModel) -> Scores:
        """Tasks that generate text use the model's chat template. Multiple choice does not, as in published results.

        Raises:
            UserError: the data of a task cannot be loaded, or the task fails.
        """
        with tempfile.TemporaryDirectory() as folder:
            export_model(trained, Path(folder, "model"), ExportOptions(dtype="float32"))
            can_chat = trained.manifest.may_have_conversations
            (scores,) = InferenceDevice(trained.device).stream(
                lambda device: [self._run(Path(folder, "model"), device, can_chat=can_chat)]
            )
        return scores

    def _generates(self, name: str) -> bool:
        return any(task.OUTPUT_TYPE == "generate_until" for task in self._manager.load([name])["tasks"].values())

    def _run(self, folder: Path, device: torch.device, *, can_chat: bool) -> Scores:
        from lm_eval import simple_evaluate

        scores: Scores = {}
        try:
            with contextlib.redirect_stdout(sys.stderr):
                uses_template = {name: can_chat and self._generates(name) for name in self._names}
                for has_template in sorted(set(uses_template.values())):
                    output = simple_evaluate(
                        model="hf",
                        model_args={"pretrained": str(folder), "dtype": "float32"},
                        device=str(device),
                        tasks=[name for name in self._names if uses_template[name] == has_template],
                        apply_chat_template=has_template,
                        limit=self._limit,
                        task_manager=self._manager,
                        log_samples=False,
                    )
                    scores |= _scores_in(output["results"], has_chat_template=has_template)
        except Exception as error:  # tasks download data and run their own code, so they can raise anything
            if is_out_of_memory(error) and not is_cpu(device):
                raise
            reason = one_line(error)
            raise UserError(f"lm-evaluation-harness failed ({reason}); check the task and the network") from None
        return scores


def _scores_in(results: dict[str, dict[str, Any]], *, has_chat_template: bool) -> Scores:
    scores = {}
    for task, values in results.items():
        for key, value in values.items():
            metric, comma, filter = key.partition(",")  # such as "acc,none" and "acc_stderr,none"
            if comma and not metric.endswith("_stderr") and isinstance(value, int | float):
                error = values.get(f"{metric}_stderr,{filter}")
                name = metric if filter == "none" else f"{metric} ({filter})"
                scores[task, name] = TaskScore(
                    float(value), error if isinstance(error, float) else None, has_chat_template
                )
    return scores
