"""`llm-node amend`: changes a published run."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from llm_node.cli.commands.controls import controls_of, is_node_running, propagation_note
from llm_node.cli.commands.mirror import MirrorOption, RemoveMirrorOption, amend_mirrors
from llm_node.cli.options import (
    AnswerColumnOption,
    HomeOption,
    KeepSecretsOption,
    PromptColumnOption,
    RunOption,
    ShareSecretsOption,
    WhereOption,
    seconds_in,
)
from llm_node.cli.output import say
from model.data.reading.options import ReadOptions
from protocol.errors import UserError
from protocol.run.rollbacks import same_history

if TYPE_CHECKING:
    from bootstrap.amendments.data_change import NewData
    from bootstrap.controls import Controls


def _list_amendments(home: Path | None, run: str | None) -> None:
    from node.swarm.amendment_list import describe_amendments

    controls = controls_of(home, run)
    lines = [
        f"From round {first}: {text}" for first, text in describe_amendments(controls.manifest, controls.file.read())
    ]
    say(*lines or [f"{controls.manifest.name} has not been amended. `llm-node amend --help` lists what can change."])


def amend(
    lr: Annotated[
        float | None, typer.Option("--lr", help="The new peak learning rate. Warmup and decay still apply.")
    ] = None,
    pace: Annotated[
        str | None,
        typer.Option(
            "--pace", metavar="20s|auto", help="Fix the length of a round, or let the bootstrap node choose it."
        ),
    ] = None,
    epochs: Annotated[
        float | None, typer.Option("--epochs", help="The new length, as a multiple of all the run's data.")
    ] = None,
    tokens: Annotated[
        str | None, typer.Option("--tokens", "--samples", metavar="NUMBER", help="The new length in tokens, like 2B.")
    ] = None,
    days: Annotated[
        float | None,
        typer.Option(
            "--days",
            help="The new length in days. Each length counts from the run's beginning, and continues a finished run.",
        ),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="SOURCE[:WEIGHT]",
            help="More data, as for `init`, or NAME:WEIGHT for data that the run has; 0 drops it. Data that you do not name "
            "shares the rest of 1. May be repeated. The length stays, unless you change it too.",
        ),
    ] = None,
    prompt_column: PromptColumnOption = None,
    answer_column: AnswerColumnOption = "",
    where: WhereOption = None,
    keep_secrets: KeepSecretsOption = False,
    share_secrets: ShareSecretsOption = False,
    max_chars: Annotated[
        int, typer.Option("--max-chars", min=0, help="Use at most this many characters of each --data; 0 means all.")
    ] = 0,
    from_round: Annotated[
        int | None,
        typer.Option(
            "--from-round", min=0, max=10**9, help="The first round with the change [default: as soon as possible]"
        ),
    ] = None,
    mirror: MirrorOption = None,
    remove_mirror: RemoveMirrorOption = None,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Change a published run. Its invitation links, weights and curves stay. Without options, list its changes."""
    from bootstrap.amendments.amending import AmendOptions, check_length_and_data, check_rate_and_pace
    from bootstrap.creation.run_length import RunLength, parse_tokens
    from bootstrap.data.mirroring import changed_mirrors
    from llm_node.cli.reports.amend_report import length_line, mixture_lines, unread_data_warnings

    options = AmendOptions(
        lr=lr, round_s=None if pace is None else "auto" if pace == "auto" else seconds_in(pace), from_round=from_round
    )
    length = RunLength(epochs=epochs, tokens=None if tokens is None else parse_tokens(tokens), days=days)
    options = replace(options, length=length)
    if not data and (prompt_column or answer_column or where or max_chars):
        raise UserError(
            "--prompt-column, --answer-column, --where and --max-chars apply only to new data; name it with --data"
        )
    if not data and options == AmendOptions(from_round=from_round):
        if mirror or remove_mirror:
            amend_mirrors(mirror or [], removed=remove_mirror or [], run=run, home=home)
        elif from_round is not None:
            raise UserError("name what to change; `llm-node amend --help` lists the options")
        elif not share_secrets:
            _list_amendments(home, run)
        if share_secrets:
            _share_secrets(home, run)
        return
    controls = controls_of(home, run)
    # Check all options first, because preparing can take hours, and a refused command must change nothing.
    check_rate_and_pace(options, manifest=controls.manifest)
    changed_mirrors(controls.file.read().mirrors, added=mirror or [], removed=remove_mirror or [])
    if data:
        check_length_and_data(controls.file.read(), options, manifest=controls.manifest)
        reading = ReadOptions.parse(
            prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
        )
        options = replace(
            options, data=_prepare(controls, data, reading=reading, max_chars=max_chars, is_agreed=share_secrets)
        )
    before = controls.file.read()
    first = controls.amend(options, is_node_running=is_node_running(home))
    if not same_history(before, controls.file.read()):
        say(f"The run had ended with the model of round {first}, so it is rolled back to that round.")
    if data or length:
        say(*(mixture_lines(controls) if data else []), length_line(controls))
    if options.data and (warnings := unread_data_warnings(controls, num_added=len(options.data.datasets))):
        say(*warnings)
    if length and controls.file.read().is_paused:
        say("No peer trains now. Peers that have left continue when their owners repeat their command.")
    say(f"The change holds from round {first}.", propagation_note(home))
    if mirror or remove_mirror:
        amend_mirrors(mirror or [], removed=remove_mirror or [], run=run, home=home)
    if share_secrets:
        _share_secrets(home, run)


def _share_secrets(home: Path | None, run: str | None) -> None:
    """Call this last, because a refused command must change nothing, and the agreement cannot be taken back."""
    controls_of(home, run).share_secrets()
    say("Members, mirrors and the Hub may get the data with its possible secrets.", propagation_note(home))


def _prepare(controls: Controls, data: list[str], *, reading: ReadOptions, max_chars: int, is_agreed: bool) -> NewData:
    from bootstrap.data.more_data import prepare_more
    from llm_node.cli.reports.amend_report import new_data_lines
    from llm_node.cli.reports.data_report import progress_bar

    private = controls.home.private_folder(controls.manifest)
    with progress_bar() as progress:
        new, results = prepare_more(
            controls, data, private=private, reading=reading, max_chars=max_chars, progress=progress
        )
    if results:
        say(*new_data_lines(controls, results))
    is_published_at_once = not controls.file.read().withholds_data(controls.manifest)
    if any(result.read.has_possible_secrets for result in results) and is_published_at_once and not is_agreed:
        say("Publish this data with its possible secrets? [y/N]")
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise UserError("the data was not added; remove its secrets, or repeat the command and answer y")
    return new
