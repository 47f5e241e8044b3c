"""What `llm-node train` says at the end: a few answers, and the loss before and after."""

from pathlib import Path

import numpy as np

from llm_node.results.evaluation import compare, heldout_tokens, in_total, starting_model
from llm_node.results.examples import Example, write_examples
from llm_node.results.trained_model import TrainedModel
from node.events.rounds import divergence_remedy
from node.peer.verdict import little_change_warning
from node.runtime.home import blobs_of
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.helpers.safe_text import escaped

_PROMPT_CHARS = 200


def result_lines(trained: TrainedModel, folder: Path) -> list[str]:
    """Compare the final model with the initial one. `folder` is that of the run in the organiser's home."""
    manifest = trained.manifest
    store = blobs_of(folder)
    try:
        start = starting_model(trained, store)
    except UserError as error:
        return [f"warning: The models were not compared: {error}. Then run `llm-node evaluate`."]
    heldout = heldout_tokens(trained, store)
    losses = in_total(compare(start, trained, heldout), "held-out")
    examples = write_examples(start, trained, np.concatenate([*heldout.values()]))
    approved = ControlFile(folder, manifest).read().approved
    num_steps = approved.ledger.warmup_steps if approved is not None and approved.round == trained.round else 0
    steps = f" {num_steps:,} step{'s' * (num_steps > 1)}" if num_steps else ""
    warning = little_change_warning(manifest, before=losses.start.mean, after=losses.trained.mean, num_steps=num_steps)
    if trained.has_diverged:
        warning = f"Training has diverged. {divergence_remedy(is_custom=False)}."
    return [
        *(line for example in examples for line in _example_lines(example)),
        "",
        f"Held-out loss: {losses.start.mean:.3f} before, {losses.trained.mean:.3f} after{steps}",
        *([f"warning: {warning}"] if warning else []),
    ]


def _example_lines(example: Example) -> list[str]:
    prompt = "… " * (len(example.prompt) > _PROMPT_CHARS) + example.prompt[-_PROMPT_CHARS:]
    lines = [""]
    for label, text in (("prompt", prompt), ("before", example.before), ("after", example.after)):
        if text is not None:
            first, *others = map(escaped, text.strip("\n").expandtabs(4).split("\n"))
            lines += [f"  {label:8}{first}", *(f"  {'':8}{line}" for line in others if line.strip())]
    return lines
