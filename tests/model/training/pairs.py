"""Tiny runs with DPO, and the loss and gradient that trl computes for the same pairs."""

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from model.architectures.transformer import trained_parameters
from model.data.batches import heldout_batches
from model.data.documents import Conversation, SourcePlace
from model.data.local_data import run_encoder
from model.data.reading.report import ReadReport
from model.data.tokenizer import END_OF_TEXT, Tokenizer
from model.training.device_backend import DeviceBackend
from model.training.recipe import Recipe
from protocol.blobs.store import BlobStore
from protocol.run.manifest import DPO_BETA
from protocol.run.signed_manifest import SignedManifest
from tests.model.architectures.wrapped.families import SETTINGS, publish
from tests.model.shapes import spelled
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER

type Pair = dict[str, str]

TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] }}:\n{{ message.content }}" + END_OF_TEXT + "\n{% endfor %}"
    "{% if add_generation_prompt %}a:\n{% endif %}"
)
DPO = {"inner.dpo_beta": DPO_BETA, "inner.lora_rank": 4, "inner.sequence_tokens": 64}


def polite_pairs(count: int) -> list[Pair]:
    return [
        {
            "prompt": spelled(number),
            "chosen": ("Yes", "No")[number % 2] + ", sir",
            "rejected": "No" + "!" * (number % 4),
        }
        for number in range(count)
    ]


def write_pairs(path: Path, records: Sequence[Any]) -> Path:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def chat_model(folder: Path, family: str = "qwen2") -> Path:
    (publish(folder, family) / "chat_template.jinja").write_text(TEMPLATE)
    return folder


def dpo_request(folder: Path, model: Path, *, settings: dict[str, Any] | None = None, **changes: Any) -> RunRequest:
    """By default, the run has 200 `polite_pairs`."""
    data = changes.pop("data", None) or [str(write_pairs(folder / "pairs.jsonl", polite_pairs(200)))]
    overrides = SETTINGS | DPO | (settings or {})
    return RunRequest(
        name="pairs", organiser=ORGANISER.peer_id, model=str(model), data=data, overrides=overrides, **changes
    )


def dpo_run(folder: Path, model: Path, **changes: Any) -> Run:
    store = BlobStore(folder / "blobs")
    return SignedManifest.sign(make_run(dpo_request(folder, model, **changes), store), ORGANISER), store


def batch_of(run: Run, pairs: Sequence[Pair]) -> Tensor:
    """The sequences that the run would make of these pairs."""
    manifest = run[0].manifest
    encoder = run_encoder(manifest, Tokenizer.of_run(run[1].read(manifest.tokenizer_blob), manifest.tokenizer))
    conversations = [
        Conversation(
            [{"role": "user", "content": pair["prompt"]}, {"role": "assistant", "content": pair["chosen"]}],
            None,
            (1,),
            SourcePlace(""),
            {"role": "assistant", "content": pair["rejected"]},
        )
        for pair in pairs
    ]
    tokens = np.concatenate([pair.tokens for pair in encoder.encode(conversations, ReadReport(), name="pairs")])
    return next(heldout_batches(tokens, sequence_tokens=manifest.sequence_tokens, num_sequences=len(pairs)))


def for_trl(tokenizer: Any, pairs: Sequence[Pair]) -> Any:
    """A dataset with rendered prompts. With messages, trl would also train the line break after the end token."""
    from datasets import Dataset

    def rendered(prompt: str) -> str:
        chat = [{"role": "user", "content": prompt}]
        return str(tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True))

    return Dataset.from_list([pair | {"prompt": rendered(pair["prompt"])} for pair in pairs])


def with_adapters(model: Path, rank: int) -> Any:
    """The model with new adapters of peft, which have our scale."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    config = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", task_type="CAUSAL_LM")
    return get_peft_model(AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32), config)


class StepResult(NamedTuple):
    loss: float
    accuracy: float
    gradient: Tensor


def ours_and_trl(
    run: Run, theirs: Any, pairs: Sequence[Pair], *, std: float, **recipe: Any
) -> tuple[StepResult, StepResult]:
    """One step of both in fp32, after their adapters have got the same random values with this standard deviation.

    Args:
        theirs: the run's initial model in peft.
    """
    from transformers import AutoTokenizer
    from trl import DPOConfig, DPOTrainer

    manifest = run[0].manifest
    backend = DeviceBackend(manifest, store=run[1], recipe=Recipe(**recipe))
    tokenizer = AutoTokenizer.from_pretrained(theirs.name_or_path)
    with tempfile.TemporaryDirectory() as output:
        config = DPOConfig(output, beta=manifest.dpo_beta, bf16=False, use_cpu=True, activation_checkpointing=False)
        trainer: Any = DPOTrainer(
            theirs, args=config, train_dataset=for_trl(tokenizer, pairs), processing_class=tokenizer
        )
    backend.flat.theta.normal_(std=std, generator=torch.Generator().manual_seed(0))
    weights = []
    for name, own in trained_parameters(backend.model).items():
        weights.append(theirs.get_parameter(f"base_model.model.{name.removeprefix('network.')}.default.weight"))
        weights[-1].data.copy_(own)
    loss = trainer.compute_loss(theirs.train(), trainer.data_collator([*trainer.train_dataset]))
    gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, weights)])
    sequences = batch_of(run, pairs)
    own_loss = backend.gradients.compute(sequences)
    return (
        StepResult(own_loss, backend.loss([sequences]).accuracy, backend.gradients.vector),
        StepResult(float(loss.detach()), trainer._metrics["train"]["rewards/accuracies"][-1], gradient),
    )
