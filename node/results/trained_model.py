"""Loads the trained model of a run, to continue texts with it or to export it for `transformers`.

The model comes from the newest checkpoint in this home: the EMA of the weights if it has one, else the weights
after the last averaging. In the home of a bootstrap node, it comes from a checkpoint that this node has approved
(node/state/approved.py).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import torch

from averaging.flat_parameters import FlatParameters
from model.formats.checkpoint import load_newest
from model.formats.huggingface_export import export_adapters, export_huggingface
from model.generate import generate
from model.lora import MergedWeights
from model.tokenizer import Tokenizer
from model.transformer import Transformer, stage_layers
from node.machine.home import Home, load_run
from node.machine.memory import free_memory_bytes
from node.results.assemble import assemble
from node.state.approved import current, read_approved
from node.swarm.control_file import ControlFile
from node.training.initial_model import initial_model
from protocol.blobs import BlobStore
from protocol.errors import UserError
from protocol.manifest import Manifest


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainedModel:
    """A model and its tokenizer."""

    manifest: Manifest
    model: Transformer
    tokenizer: Tokenizer
    tokenizer_json: bytes
    round: int

    def sample(self, prompt: str, *, max_tokens: int, temperature: float, top_p: float, seed: int) -> Iterator[str]:
        """Yield pieces of text that continue `prompt`. No piece ends in the middle of a character."""
        if 4 * self.manifest.model.num_parameters < free_memory_bytes():
            self.model.float()  # frozen weights have 16 bits, and would be converted again for each token
        tokens = self.tokenizer.encode(prompt) or [self.tokenizer.eot_id]
        num_given = len(tokens)
        shown = self.tokenizer.decode(tokens)  # Llama's tokenizers omit a space at the beginning, so decode all tokens
        for token in generate(
            self.model, tokens, max_tokens=max_tokens, temperature=temperature, top_p=top_p, seed=seed
        ):
            if token in self.tokenizer.end_ids:
                if len(tokens) > num_given:
                    return
                continue  # the model took the prompt for a complete document, and begins a new one
            tokens.append(token)
            text = self.tokenizer.decode(tokens)
            if not text.endswith("\N{REPLACEMENT CHARACTER}"):
                yield text[len(shown) :]
                shown = text

    def omit_stages(self, stages: Iterable[int]) -> None:
        """Compute without these stages from now on, as a pipeline does when all peers of a stage have left.

        Raises:
            UserError: a stage does not exist, or is stage 0, which contains embedding and output head.
        """
        num_stages = self.manifest.pipeline.stages
        wrong = [stage for stage in stages if not 0 < stage < num_stages]
        if wrong:
            possible = f"choose from 1 to {num_stages - 1}" if num_stages > 1 else "the model is not split into stages"
            raise UserError(f"cannot skip stage {wrong[0]} of {self.manifest.name}; {possible}")
        parts = stage_layers(self.model.config.num_layers, num_stages)
        for layer in {layer for stage in stages for layer in parts[stage]}:
            del self.model.model.layers[str(layer)]

    def export(self, folder: Path, *, only_adapters: bool = False) -> None:
        """Write a Hugging Face model folder, or a folder with the trained adapters for `peft`.

        Raises:
            CheckpointError: the folder cannot be written.
            UserError: the run trains no adapters.
        """
        if only_adapters:
            if not self.manifest.inner.lora_rank:
                raise UserError(f"{self.manifest.name} trains the whole model, not adapters; export without --adapter")
            export_adapters(folder, self.model)
            return
        export_huggingface(
            folder,
            config=self.manifest.model,
            weights=MergedWeights(self.model),
            tokenizer=self.tokenizer_json,
            end_of_text=self.manifest.tokenizer.end_of_text,
            chat_template=self.manifest.tokenizer.chat_template,
        )


def load_trained(home: Home, run: str | None, *, round: int | None = None) -> TrainedModel:
    """The newest model of a run, or the approved one of `round`.

    Raises:
        UserError: there is no such run, no checkpoint yet, all checkpoints are damaged, or there is too little memory.
    """
    manifest, folder = load_run(home, run)
    store = BlobStore(home.blobs)
    if manifest.pipeline.stages > 1 or round is not None:
        model, round = _load_approved(manifest, folder, store, round)
    else:
        model, round = _load_checkpoint(manifest, folder, store)
    tokenizer_json = store.read(manifest.tokenizer_blob)
    tokenizer = Tokenizer(tokenizer_json, end_of_text=manifest.tokenizer.end_of_text)
    model.eval()
    return TrainedModel(manifest=manifest, model=model, tokenizer=tokenizer, tokenizer_json=tokenizer_json, round=round)


def _load_checkpoint(manifest: Manifest, folder: Path, store: BlobStore) -> tuple[Transformer, int]:
    """The model in the newest checkpoint, or the approved one if that is newer, and its round."""
    loaded = load_newest(folder / "checkpoints")
    kept = current(read_approved(folder))
    is_discarded = (
        loaded is not None and loaded.meta.get("num_rollbacks", 0) < ControlFile(folder, manifest).read().num_rollbacks
    )
    if kept is not None and (loaded is None or is_discarded or loaded.meta["round"] <= kept.approved.round):
        return _load_approved(manifest, folder, store, None)
    if loaded is None:
        raise UserError(f"run {manifest.name} has no checkpoint yet; try again after a few rounds of training")
    model = _empty_model(manifest, store)
    weights = loaded.tensors.get("mean", loaded.tensors.get("replica.base"))
    flat = FlatParameters(model)
    if weights is None or weights.shape != flat.theta.shape:
        raise UserError(f"the checkpoint in {folder} does not fit run {manifest.name}; move it away and join again")
    model.load_state_dict(flat.views(weights), strict=False, assign=True)
    return model, int(loaded.meta["round"])


def _load_approved(manifest: Manifest, folder: Path, store: BlobStore, round: int | None) -> tuple[Transformer, int]:
    """A model that the bootstrap node has approved, and its round."""
    if not manifest.inner.lora_rank:
        _check_memory(manifest, 4 * manifest.model.num_parameters)
    weights, round = assemble(manifest, folder, store, round=round)
    model = _empty_model(manifest, store)
    model.load_state_dict(weights, strict=not manifest.inner.lora_rank, assign=True)
    return model, round


def _empty_model(manifest: Manifest, store: BlobStore) -> Transformer:
    """The run's model without memory for the weights that were trained."""
    if manifest.inner.lora_rank:
        _check_memory(manifest, 2 * manifest.model.num_parameters)
        return initial_model(manifest, None, store)
    with torch.device("meta"):
        return Transformer(manifest.model)


def _check_memory(manifest: Manifest, needed_bytes: int) -> None:
    """Check that weights fit into memory. Those in a checkpoint need no check, because they stay on the disk."""
    if needed_bytes > (free_bytes := free_memory_bytes()):
        raise UserError(
            f"the model of {manifest.name} needs {needed_bytes / 2**30:.1f} GiB of memory, and {free_bytes / 2**30:.1f} GiB "
            "are free; close other programs, or copy this home to a larger machine"
        )
