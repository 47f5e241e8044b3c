"""The commands that use a trained model: `llm-node generate`, `llm-node export`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated
from unicodedata import category

import typer

from node.cli.options import HomeOption, RunOption, folder_option
from node.cli.output import say
from protocol.errors import UserError


def stage_numbers(text: str) -> list[int]:
    """`2,3` → [2, 3]."""
    try:
        return [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        raise UserError(f"--skip-stages {text!r} is not a list of numbers, such as 2,3") from None


def generate(
    prompt: Annotated[str, typer.Argument(help="Text to continue.")] = "",
    run: RunOption = None,
    max_tokens: Annotated[int, typer.Option("--max-tokens", min=1, help="Maximum number of tokens to write.")] = 200,
    temperature: Annotated[
        float, typer.Option("--temperature", min=0.0, help="Randomness; 0 always takes the most likely token.")
    ] = 0.8,
    top_p: Annotated[
        float,
        typer.Option(
            "--top-p",
            min=0.01,
            max=1.0,
            help="Choose only among the most likely tokens that together have this probability.",
        ),
    ] = 0.95,
    seed: Annotated[int, typer.Option("--seed", min=0, max=2**63 - 1, help="Seed of the random choices.")] = 0,
    skip_stages: Annotated[
        str,
        typer.Option(
            "--skip-stages",
            metavar="2,3",
            help="Compute without these stages of a split model. Stage 0 is always needed.",
        ),
    ] = "",
    home: HomeOption = None,
) -> None:
    """Continue a text with the model trained so far.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from node.machine.home import Home
    from node.results.trained_model import load_trained

    skipped = stage_numbers(skip_stages)
    trained = load_trained(Home.at(home), run)
    trained.omit_stages(skipped)
    prompt = prompt.encode(errors="replace").decode()  # bytes that are not UTF-8 can be neither printed nor tokenised
    sys.stdout.write(prompt)
    for piece in trained.sample(prompt, max_tokens=max_tokens, temperature=temperature, top_p=top_p, seed=seed):
        if sys.stdout.isatty():  # a tokenizer from the internet may contain sequences that control the terminal
            piece = "".join("·" if category(char) == "Cc" and char not in "\n\t" else char for char in piece)
        sys.stdout.write(piece)
        sys.stdout.flush()
    sys.stdout.write("\n")


def export(
    folder: Annotated[
        Path, typer.Argument(parser=folder_option, metavar="FOLDER", help="Folder for the model; created if missing.")
    ],
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Write only the trained adapters of a run with --lora, for peft.")
    ] = False,
    round: Annotated[
        int | None,
        typer.Option(
            "--round", min=0, help="Write this one of the organiser's `llm-node checkpoints` [default: the newest]"
        ),
    ] = None,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Write the trained model to a folder that Hugging Face transformers can load.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from node.machine.home import Home
    from node.results.trained_model import load_trained

    trained = load_trained(Home.at(home), run, round=round)
    trained.export(folder, only_adapters=adapter)
    what, remedy = "model", "AutoModelForCausalLM.from_pretrained can load it."
    if adapter:
        what, remedy = "adapters", "PeftModel.from_pretrained can load them onto the published model."
    say(f"Wrote {folder}: the {what} of run {trained.manifest.name} after round {trained.round}. {remedy}")
