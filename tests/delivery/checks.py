"""Runs one case, and finds its problems: a factor that had no effect, or an export that is not the trained model."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from model.data.shards import between_boundaries, decode_tokens
from node.storage.home import Home, blobs_of, load_run
from node.storage.local_heldout import read_local_heldout
from protocol.identity import BlobId
from protocol.run.manifest import Manifest, TransformersSpec
from tests.delivery import tasks
from tests.delivery.cases import FACTORS, DeliveryCase
from tests.delivery.commands import CaseRun
from tests.delivery.judges import accuracy, judge_of, mean_loss
from tests.gpu.emulated.spec import KIND
from tests.net.process import has_averaged

MAX_LOSS_GAP = 0.02
MIN_ACCURACY = 0.8
_PRINTED_LOSS = re.compile(r"loss(?: of the export:|: [\d.]+ before,) (\d+\.\d+)")
_SMALL_TASKS = {"shared": tasks.item_task, "local": tasks.item_task, "memorized": tasks.clerk_task}
_REAL_TASKS = {"shared": tasks.note_task, "local": tasks.name_task, "memorized": tasks.facts_task}


def check_case(case: DeliveryCase, *, model: str, folder: Path) -> dict[str, Any]:
    """Train and export in the empty `folder`. Raises AssertionError with all problems.

    Returns:
        For each format: the `printed_loss` of the command, and the judge's `exported_loss` and `accuracy`.
    """
    task = (_REAL_TASKS if case.model == "real" else _SMALL_TASKS)[case.data]()
    exports: dict[str, Any] = {}
    with CaseRun(case, task, model=model, folder=folder) as run:
        run.train()
        problems = list(_problems(run, task, exports))
    assert not problems, (problems, exports)
    return exports


def _problems(run: CaseRun, task: tasks.Task, exports: dict[str, Any]) -> Iterator[str]:
    """Fills `exports` with the figures of each format."""
    manifest, run_folder = load_run(Home.at(run.exporting_home), None)
    happened = _levels_in_manifest(manifest) | _levels_in_events(run)
    yield from (f"`{level}` has not happened" for level in run.case.levels if not happened[level])
    yield from _discarded_training(run)
    trained_loss = round(_trained_loss(run), 4)
    samples = _heldout_samples(manifest, run_folder)
    # The small model often ends with a loss near 0, which a fault can double without adding MAX_LOSS_GAP.
    max_gap = MAX_LOSS_GAP if run.case.model == "real" else min(MAX_LOSS_GAP, 0.003 + trained_loss / 3)
    for format in run.case.formats:
        output = run.export(format)
        printed = _PRINTED_LOSS.search(output)
        assert printed, f"{format}: no loss was printed"
        with judge_of(run.folder / format) as judge:
            figures = exports[format] = {
                "printed_loss": float(printed[1]),
                "exported_loss": round(mean_loss(judge, samples), 4),
                "accuracy": round(accuracy(judge, task.questions), 3),
            }
        loss = figures["exported_loss"]
        passed = {
            "the printed loss is not that of the export": abs(loss - figures["printed_loss"]) <= max_gap,
            f"the export is worse than the trained model, which has {trained_loss}": loss <= trained_loss + max_gap,
            "the command warns of its default export": "warning: The export is worse" not in output,
            "the task is not learnt": figures["accuracy"] >= MIN_ACCURACY or run.case.weights == "barely",
        }
        yield from (f"{format}: {problem}" for problem, has_passed in passed.items() if not has_passed)


def _levels_in_manifest(manifest: Manifest) -> dict[str, bool]:
    is_wrapped = isinstance(manifest.model, TransformersSpec)
    return {
        "scratch": not manifest.is_fine_tuning,
        "all": manifest.is_fine_tuning and not manifest.inner.lora_rank,
        "adapters": manifest.inner.lora_rank > 0,
        "decoder": not is_wrapped,
        "wrapped": is_wrapped,
        "real": manifest.num_parameters > 10**8,
        "bf16": manifest.initial_state.stored_bits == 16,
        "4bit": manifest.initial_state.stored_bits == 4,
        "shared": manifest.data.kind == "files" and not manifest.memorizes,
        "local": manifest.data.kind == "local",
        "memorized": manifest.memorizes,
        **{name: name == manifest.sync.outer_optimizer for name in FACTORS["outer"]},
    }


def _levels_in_events(run: CaseRun) -> dict[str, bool]:
    starts = run.events("first", "training")
    sessions = run.events("first", "summary")
    steps = run.events("first", "step")
    friends_steps = run.events("friend", "step")
    have_both_trained = bool(steps and friends_steps)
    can_stream = run.case.weights == "adapters" and run.case.peers != "stages"
    saving = "layer streaming" if can_stream else "activation checkpointing"
    first = sessions[0]
    return {
        "barely": (first["heldout_loss_start"] or 0) - (first["heldout_loss_end"] or 0) > 2 * MAX_LOSS_GAP,
        "one": bool(steps) and not friends_steps,
        "two": have_both_trained and any(map(has_averaged, run.events("first", "exchange"))),
        "stages": have_both_trained and {step.get("stage") for step in steps + friends_steps} == {0, 1},
        "ample": not any(start["optimizations"] for start in starts),
        "little": all(saving in start["optimizations"] for start in starts),
        "offloading": all("offloading to RAM" in start["optimizations"] for start in starts),
        "gpu": all(start["device"].startswith(KIND) for start in starts),
        "auto": True,
        "fp32": all(start["precision"] == "fp32" for start in starts),
        "int8": all("int8" in start["precision"] for start in starts),
        "undisturbed": first["finished"],
        "resumed": first["is_stopped"] and steps[0]["t"] < first["t"] < steps[-1]["t"] and starts[-1]["round"] > 0,
    }


def _discarded_training(run: CaseRun) -> Iterator[str]:
    """A run may end with an earlier model, but none of these tasks overfits in the first half."""
    steps = run.events("first", "step")
    for earlier in run.events("organiser", "earlier_model"):
        if (num_kept := sum(step["round"] < earlier["round"] for step in steps)) < len(steps) / 2:
            yield f"the run has ended with the model of step {num_kept} of {len(steps)}"


def _trained_loss(run: CaseRun) -> float:
    """As the first peer has measured it. Stages measure only a part of the held-out set."""
    if run.case.peers == "stages":
        return float(run.events("organiser", "approved")[-1]["loss"])
    return float(run.events("first", "summary")[-1]["heldout_loss_end"])


def _heldout_samples(manifest: Manifest, run_folder: Path) -> list[list[int]]:
    """The conversations on which the commands measure their loss."""
    if manifest.data.kind == "local":
        local = read_local_heldout(run_folder, manifest)
        assert local is not None, "the peer has held out none of its data"
        tokens = local.tokens
    else:
        tokens = decode_tokens(blobs_of(run_folder).read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return [sample.tolist() for sample in between_boundaries(tokens)]
