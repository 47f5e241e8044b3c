"""Exports a custom model as a state dict in a safetensors file."""

from pathlib import Path

from llm_node.results.assemble import WhichWeights, load_weights
from llm_node.results.export_folder import weights_fingerprint, write_folder
from llm_node.results.export_options import ExportOptions
from model.formats.weights import encode_weights, in_dtype
from node.learners.script.shared_memory import RUNNING_STATISTICS
from node.storage.home import note_export
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.run.manifest import Manifest

WEIGHTS_FILE = "model.safetensors"


def export_custom(
    manifest: Manifest, run_folder: Path, *, folder: Path, options: ExportOptions, round: WhichWeights
) -> tuple[int, bool]:
    """Write the newest weights, or those that `round` names, and return their round and whether training has diverged.

    Raises:
        UserError: the options are for a language model, there are no weights yet, or the folder cannot be written.
    """
    if options.format != "huggingface" or options.adapter or options.base:
        raise UserError(f"{manifest.name} is exported as a state dict; leave out --format, --adapter and --base")
    weights, found_round, has_diverged, *_ = load_weights(manifest, run_folder, round=round)
    dtype = options.dtype
    for name, tensor in weights.items():  # rounding could make a small variance negative
        weights[name] = in_dtype(name, tensor.abs() if name.endswith(RUNNING_STATISTICS[1]) else tensor, dtype)

    def write(new: Path) -> None:
        (new / WEIGHTS_FILE).write_bytes(encode_weights(weights))

    final = weights_fingerprint(weights.values()) if ControlFile(run_folder, manifest).read().has_ended else ""
    write_folder(folder, write, identity=f"{manifest.run_id} state dict {dtype}", force=options.force, final=final)
    note_export(run_folder, folder)
    return found_round, has_diverged
