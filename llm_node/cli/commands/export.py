"""`llm-node export`: writes the trained model in a format that other programs load."""

import re
import shlex
from pathlib import Path
from typing import Annotated, Literal

import typer

from llm_node.cli.commands.trained_model import DeviceOption
from llm_node.cli.options import HomeOption, RunOption, chosen_run, folder_option
from llm_node.cli.output import say
from protocol.errors import UserError
from protocol.run.loss_scale import divergence_remedy


def export(
    folder: Annotated[
        Path, typer.Argument(parser=folder_option, metavar="FOLDER", help="Folder for the model; created if missing.")
    ],
    format: Annotated[
        Literal["huggingface", "gguf"],
        typer.Option("--format", help="huggingface for transformers; gguf for llama.cpp and Ollama."),
    ] = "huggingface",
    dtype: Annotated[
        Literal["float32", "float16", "bfloat16"] | None,
        typer.Option(
            "--dtype",
            help="Precision of the weights. 16 bits can erase a part of the training [default: float32; for a full model "
            "for transformers, the base's 16 bits if loss and score stay the same]",
        ),
    ] = None,
    quantize: Annotated[
        Literal["q8_0", "q4_0"] | None, typer.Option("--quantize", help="Use 8 or 4 bits per weight in a GGUF file.")
    ] = None,
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Write only the trained adapters of a run with --lora, for peft.")
    ] = False,
    base: Annotated[
        str,
        typer.Option(
            "--base",
            metavar="NAME[@COMMIT]",
            help="Name on the Hub, or folder, of the model that the run began with [default: as given to `init` in this home]",
        ),
    ] = "",
    force: Annotated[bool, typer.Option("--force", help="Replace another model in the folder or on the Hub.")] = False,
    push_to_hub: Annotated[
        str | None,
        typer.Option("--push-to-hub", metavar="NAME", help="Also upload it to a new, private repository on the Hub."),
    ] = None,
    round: Annotated[
        int | None,
        typer.Option(
            "--round",
            min=0,
            help="Write this one of the organiser's `llm-node checkpoints` [default: the best weights]",
        ),
    ] = None,
    last: Annotated[
        bool, typer.Option("--last", help="Write this machine's last weights, even if earlier ones are better.")
    ] = False,
    device: DeviceOption = "auto",
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Write the trained model for transformers, llama.cpp or Ollama.

    This also measures the written files: their loss, and the accuracy of labels and JSON answers.
    A custom model becomes a state dict in a safetensors file.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from llm_node.cli.reports.answers import score_lines
    from llm_node.cli.reports.data_report import export_bar
    from llm_node.results.assemble import WhichWeights
    from llm_node.results.custom_export import WEIGHTS_FILE, export_custom
    from llm_node.results.evaluation import evaluation_set
    from llm_node.results.export import needs_quantized_base, public_base
    from llm_node.results.export_check import MEASURING_ERRORS, export_and_check, failure_reason
    from llm_node.results.export_options import ExportOptions
    from llm_node.results.final_answers import quick_score
    from llm_node.results.trained_model import load_trained
    from model.formats.hub_download import plain_name
    from model.formats.modelfile import MIN_OLLAMA_VERSION
    from node.storage.home import Home, load_run
    from node.swarm.control_file import ControlFile

    if last and round is not None:
        raise UserError("--last and --round name different weights; leave out one of them")
    which: WhichWeights = "last" if last else round
    pinned = re.fullmatch("(.+)@([0-9a-f]{40})", base)
    base, revision = pinned.groups() if pinned else (base, "")
    options = ExportOptions(
        format=format,
        dtype=dtype or "float32",
        may_round=dtype is None,
        quantize=quantize,
        adapter=adapter,
        base=plain_name(base),
        revision=revision,
        force=force,
    )
    place = Home.for_reading(home)
    run = chosen_run(place, run)
    manifest, run_folder = load_run(place, run)
    if manifest.kind == "custom":
        if push_to_hub is not None:
            raise UserError(f"{manifest.name} is exported as a state dict; leave out --push-to-hub")
        round, has_diverged = export_custom(manifest, run_folder, folder=folder, options=options, round=which)
        say(f"Wrote {folder / WEIGHTS_FILE}: the state dict of run {manifest.name} after round {round}.")
        if has_diverged:
            _warn_of_divergence(divergence_remedy(manifest))
        return
    if push_to_hub is not None:
        ControlFile(run_folder, manifest).read().check_may_publish(manifest)
    trained = load_trained(place, run, round=which, device=device)
    if push_to_hub is not None and adapter and trained.manifest.inner.lora_rank and not public_base(trained, options):
        raise UserError("adapters on the Hub need a base model there; name it with --base, or leave out --adapter")
    names, check = export_and_check(trained, folder, options, say=say, progress_bar=export_bar)
    advice = "Its README.md has the code that loads it."
    if adapter and needs_quantized_base(manifest):
        advice = (
            "They need their base model in 4 bits, so load them with the code in README.md, and not with AutoPeftModel."
        )
    if format == "gguf":
        modelfile = shlex.quote(str(folder / "Modelfile"))
        advice = f"For Ollama {MIN_OLLAMA_VERSION} or later, run: ollama create my-model -f {modelfile}"
    what = "adapters" if adapter else "model"
    say(
        f"Wrote {folder}: the {what} of run {trained.manifest.name} after round {trained.round}. {advice}",
        *trained.choice_notes,
    )
    if check:
        say(check.loss_line, *check.accuracy_lines)
        try:
            for line in score_lines(evaluation_set(trained), quick_score(check.answering), is_brief=True)[1:]:
                say(line)
        except MEASURING_ERRORS as error:
            say(f"warning: The export is complete, but its answers were not counted: {failure_reason(error)}.")
        if trained.lineage.warning:
            say(trained.lineage.warning)
    if trained.has_diverged:
        _warn_of_divergence(divergence_remedy(manifest))
    if push_to_hub is not None:
        from llm_node.results import hub_upload

        address = hub_upload.push_to_hub(folder, names=names, repository=push_to_hub, force=force)
        say(f"Uploaded it to {address}. A new repository is private until you change that in its settings.")


def _warn_of_divergence(remedy: str) -> None:
    say(f"warning: Training has diverged, so this model is either useless or an earlier checkpoint. {remedy}.")
