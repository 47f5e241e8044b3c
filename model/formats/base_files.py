"""The files in which a run stores its pretrained model. Their hashes identify that model by its content."""

import hashlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from model.architectures.wrapped.trial import check_spec
from model.formats.conversion import Conversion, PlannedFile, in_order, plan_decoder
from model.formats.huggingface import local_sources, read_json
from model.formats.pretrained_tensors import PretrainedTensors
from model.formats.wrapped_import import plan_wrapped
from protocol.blobs.store import LeafList
from protocol.errors import DataError
from protocol.run.manifest import Manifest


def plan_files(
    conversion: Conversion,
    manifest: Manifest,
    *,
    config: Mapping[str, Any],
    plain_layers: Collection[str] | None = None,
) -> list[PlannedFile]:
    """The files of `initial_state.files`. Raises DataError if the weights do not fit the manifest's model.

    Args:
        config: the pretrained model's config.json.
        plain_layers: those of a wrapped model's `Findings`, if this process must not run the trial itself.
    """
    if (spec := manifest.transformers) is None:
        return plan_decoder(conversion, manifest.decoder)
    plain_layers = check_spec(spec).plain_layers if plain_layers is None else plain_layers
    return plan_wrapped(conversion, spec, config=dict(config), plain_layers=plain_layers)


def base_digest(manifest: Manifest) -> str:
    """One hash for the frozen weights of a run. It depends on their precision too."""
    return hashlib.sha256("".join(manifest.initial_state.files).encode()).hexdigest()


def has_base_of(folder: Path, manifest: Manifest) -> bool:
    """Whether the model in `folder` has the weights that the run began with. This reads them all, and writes nothing."""
    blobs = manifest.initial_state.files
    try:
        conversion = Conversion.for_run(PretrainedTensors(local_sources(folder), model=str(folder)), manifest)
        plan = plan_files(conversion, manifest, config=read_json(folder / "config.json"))
        return len(plan) == len(blobs) and all(
            LeafList.of_leaves(conversion.chunks(file)).blob == blobs[number]
            for number, file in in_order(dict(enumerate(plan))).items()
        )
    except DataError, OSError:
        return False
