"""`llm-node evaluate`: says whether the trained model is better than its initial model, or than other models."""

from pathlib import Path
from typing import Annotated

import typer

from llm_node.cli.commands.trained_model import DeviceOption, OtherModelOption
from llm_node.cli.options import (
    AnswerColumnOption,
    HomeOption,
    KeepSecretsOption,
    PromptColumnOption,
    RunOption,
    WhereOption,
    folder_option,
)
from model.data.reading.options import ReadOptions
from protocol.errors import UserError


def evaluate(
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="SOURCE",
            help="Also measure on this text or these conversations, in the formats of `llm-node init`; may be repeated. "
            "Of a folder with splits, the test split is used, or else the validation split.",
        ),
    ] = None,
    prompt_column: PromptColumnOption = None,
    answer_column: AnswerColumnOption = "",
    where: WhereOption = None,
    keep_secrets: KeepSecretsOption = False,
    max_tokens: Annotated[
        int, typer.Option("--max-tokens", min=16, help="Use a random sample of this many tokens of each --data.")
    ] = 1 << 15,
    compare: Annotated[
        list[str] | None,
        typer.Option(
            "--compare",
            metavar="MODEL",
            help="Compare with this model instead of the initial one: the name or id of a run, or a folder or Hub name as for "
            "--model; may be repeated.",
        ),
    ] = None,
    predictions: Annotated[
        Path | None,
        typer.Option(
            "--predictions",
            parser=folder_option,
            metavar="FILE",
            help="Write each prompt, expected answer and prediction to this file, as JSON Lines.",
        ),
    ] = None,
    tasks: Annotated[
        list[str] | None,
        typer.Option(
            "--tasks",
            metavar="NAME,NAME",
            help="Also run these tasks of lm-evaluation-harness, such as hellaswag,arc_easy, or YAML files that define tasks; "
            "may be repeated.",
        ),
    ] = None,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="Use only this many examples of each task [default: all]")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
    device: DeviceOption = "auto",
    run: RunOption = None,
    model: OtherModelOption = None,
    home: HomeOption = None,
) -> None:
    """Compare the loss and the bits per byte of the trained and the initial model, or score any other models.

    For conversations, this also scores the model's answers: JSON by value and by field, and labels by class.
    A fine-tuned chat model also gets ten general questions, which show what it has forgotten.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    if (prompt_column or answer_column or where or keep_secrets) and not data:
        raise UserError(
            "--prompt-column, --answer-column, --where and --keep-secrets apply only to --data; add it, or leave them out"
        )
    names = [name.strip() for name in ",".join(tasks or []).split(",") if name.strip()]
    if compare and names:
        raise UserError("--compare does not run --tasks; run them for each run with --run")
    if model is not None and names:
        raise UserError("--tasks is only for a run; give other models to lm-eval itself")
    from llm_node.cli.choosing import chosen_model, compared_model
    from llm_node.cli.evaluating import EvaluationRequest, compare_models, evaluate_run
    from llm_node.results.predictions_file import check_predictions_file
    from llm_node.results.tasks import HarnessTasks
    from model.data.reading.sources import parse_sources
    from node.storage.home import Home

    if predictions:
        check_predictions_file(predictions)
    request = EvaluationRequest(
        reading=ReadOptions.parse(
            prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
        ),
        sources=[source.preferring("test", "validation") for source in parse_sources(data or [])],
        max_tokens=max_tokens,
        predictions=predictions,
        as_json=as_json,
    )
    harness = HarnessTasks(names, limit=limit) if names else None
    place = Home.for_reading(home)
    trained = chosen_model(place, run=run, model=model, device=device)
    if compare or trained.source:
        compare_models([trained, *(compared_model(place, other, device=device) for other in compare or ())], request)
    else:
        evaluate_run(trained, request, harness=harness)
