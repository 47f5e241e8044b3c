"""`llm-node generate` and `llm-node chat`: let a model continue a text or answer messages."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from typing import Annotated, TextIO
from unicodedata import category

import typer

from llm_node.cli.options import HomeOption, RunOption
from llm_node.cli.output import say
from protocol.errors import UserError

MaxTokensOption = Annotated[int, typer.Option("--max-tokens", min=1, help="Maximum number of tokens to write.")]
TemperatureOption = Annotated[
    float, typer.Option("--temperature", min=0.0, help="Randomness; 0 always takes the most likely token.")
]
TopPOption = Annotated[
    float,
    typer.Option(
        "--top-p",
        min=0.01,
        max=1.0,
        help="Choose only among the most likely tokens that together have this probability.",
    ),
]
DeviceOption = Annotated[
    str,
    typer.Option(
        "--device",
        help="PyTorch device, such as cpu or cuda:1; auto takes a GPU if it has enough free memory, and else the CPU.",
    ),
]
OtherModelOption = Annotated[
    str | None,
    typer.Option(
        "--model",
        metavar="MODEL",
        help="Instead of a run, use this model or these LoRA adapters: a folder, or a name on the Hugging Face Hub.",
    ),
]
SeedOption = Annotated[int, typer.Option("--seed", min=0, max=2**63 - 1, help="Seed of the random choices.")]


def stage_numbers(text: str) -> list[int]:
    """`2,3` → [2, 3]."""
    try:
        return [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        raise UserError(f"--skip-stages {text!r} is not a list of numbers, such as 2,3") from None


def generate(
    prompt: Annotated[str, typer.Argument(help="Text to continue.")] = "",
    run: RunOption = None,
    model: OtherModelOption = None,
    max_tokens: MaxTokensOption = 200,
    temperature: TemperatureOption = 0.8,
    top_p: TopPOption = 0.95,
    seed: SeedOption = 0,
    skip_stages: Annotated[
        str,
        typer.Option(
            "--skip-stages",
            metavar="2,3",
            help="Compute without these stages of a split model. Stage 0 is always needed.",
        ),
    ] = "",
    device: DeviceOption = "auto",
    home: HomeOption = None,
) -> None:
    """Continue a text with the model trained so far, or with any other.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from llm_node.cli.choosing import chosen_model
    from llm_node.results.trained_model import Sampling
    from node.storage.home import Home

    skipped = stage_numbers(skip_stages)
    trained = chosen_model(Home.for_reading(home), run=run, model=model, device=device)
    trained.omit_stages(skipped)
    prompt = _valid(prompt)
    sys.stdout.write(prompt)
    for chunk in trained.sample(
        prompt, Sampling(max_tokens=max_tokens, temperature=temperature, top_p=top_p, seed=seed)
    ):
        _write(chunk, sys.stdout)
    sys.stdout.write("\n")


def chat(
    message: Annotated[
        str,
        typer.Argument(help="Answer only this message [default: all piped text, or else a conversation]"),
    ] = "",
    system: Annotated[
        str,
        typer.Option(
            "--system",
            help="System prompt [default: the one that all training conversations have, or else the model's own]",
        ),
    ] = "",
    run: RunOption = None,
    model: OtherModelOption = None,
    max_tokens: MaxTokensOption = 512,
    temperature: TemperatureOption = 0.6,
    top_p: TopPOption = 0.95,
    seed: SeedOption = 0,
    device: DeviceOption = "auto",
    home: HomeOption = None,
) -> None:
    """Talk to the model trained so far, or to any other, through its chat template.

    Ctrl-C stops an answer, and Ctrl-D ends the chat. If the model reasons, that goes to stderr, and only its answer goes to stdout.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from llm_node.cli.choosing import chosen_model
    from llm_node.results.chat import Chat
    from llm_node.results.trained_model import Sampling
    from node.storage.home import Home

    trained = chosen_model(Home.for_reading(home), run=run, model=model, device=device)
    sampling = Sampling(max_tokens=max_tokens, temperature=temperature, top_p=top_p, seed=seed)
    with closing(Chat(trained, sampling, system=_valid(system))) as conversation:
        if message or not sys.stdin.isatty():
            if message := message or sys.stdin.read().strip():
                _print_reply(conversation.ask(_valid(message)))
            return
        who = trained.source or f"Run {trained.name} after round {trained.round}"
        say(f"{who}. Ctrl-C stops an answer, Ctrl-D ends the chat.")
        for line in _typed_lines():
            try:
                _print_reply(conversation.ask(_valid(line)))
            except KeyboardInterrupt:
                say("")
            except UserError as error:  # the conversation so far is kept
                say(f"Not sent: {error}")


def _typed_lines() -> Iterator[str]:
    with suppress(ImportError):
        import readline  # noqa: F401  # gives `input` a history and the arrow keys
    try:
        while True:
            if line := input("\n> ").strip():
                yield line
    except EOFError:
        say("")


def _valid(text: str) -> str:
    """Replace bytes that are not UTF-8, which can be neither printed nor tokenised."""
    return text.encode(errors="replace").decode()


def _print_reply(chunks: Iterable[tuple[str, str]]) -> None:
    """Print each chunk of reasoning and answer at once, and then end the line."""
    is_reasoning = False
    for reasoning, answer in chunks:
        if reasoning:
            _write("Reasoning: " * (not is_reasoning) + reasoning, sys.stderr)
            is_reasoning = True
        if answer and is_reasoning:
            _write("\n\n", sys.stderr)
            is_reasoning = False
        _write(answer, sys.stdout)
    if is_reasoning:
        _write(
            "\n\nThe model stopped while it was still reasoning. To give it more room, raise --max-tokens.", sys.stderr
        )
    sys.stdout.write("\n")


def _write(text: str, stream: TextIO) -> None:
    if stream.isatty():  # a tokenizer from the internet may contain sequences that control the terminal
        text = "".join("·" if category(char) == "Cc" and char not in "\n\t" else char for char in text)
    stream.write(text)
    stream.flush()
