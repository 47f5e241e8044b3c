"""`llm-node evaluate`: says whether the trained model is better than the one that the run started from."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from llm_node.cli.commands.trained_model import DeviceOption
from llm_node.cli.options import (
    AnswerColumnOption,
    HomeOption,
    KeepSecretsOption,
    PromptColumnOption,
    RunOption,
    WhereOption,
    folder_option,
)
from llm_node.cli.output import say, say_json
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
        str,
        typer.Option(
            "--tasks",
            metavar="NAME,NAME",
            help="Also run these tasks of lm-evaluation-harness, such as hellaswag,arc_easy, or YAML files that define tasks.",
        ),
    ] = "",
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="Use only this many examples of each task [default: all]")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
    device: DeviceOption = "auto",
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Compare the loss and the bits per byte of the trained and the initial model.

    For conversations, this also scores the model's answers: JSON by value and by field, and labels by class.
    A fine-tuned chat model also gets ten general questions, which show what it has forgotten.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from llm_node.cli.reports.answers import forgetting_lines, score_lines
    from llm_node.cli.reports.evaluation_tables import evaluation_document, print_evaluation
    from llm_node.results.evaluation import (
        compare,
        evaluation_set,
        heldout_questions,
        heldout_tokens,
        in_total,
        sample_source,
        starting_model,
    )
    from llm_node.results.exact_match import score_answers
    from llm_node.results.forgetting import ask_general_questions
    from llm_node.results.predictions_file import check_predictions_file, write_predictions
    from llm_node.results.tasks import HarnessTasks, check_memory_for_tasks
    from llm_node.results.trained_model import load_trained
    from model.data.reading.report import ReadReport
    from model.data.reading.sources import parse_sources
    from node.runtime.home import Home, blobs_of

    if (prompt_column or answer_column or where or keep_secrets) and not data:
        raise UserError(
            "--prompt-column, --answer-column, --where and --keep-secrets apply only to --data; add it, or leave them out"
        )
    if predictions:
        check_predictions_file(predictions)
    reading = ReadOptions.parse(
        prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
    )
    sources = [source.preferring("test", "validation") for source in parse_sources(data or [])]
    names = [name.strip() for name in tasks.split(",") if name.strip()]
    harness = HarnessTasks(names, limit=limit) if names else None
    trained = load_trained(Home.at(home), run, device=device)
    if harness is not None:
        check_memory_for_tasks(trained)
    store = blobs_of(Home.at(home).run(trained.manifest.run_id))
    start = starting_model(trained, store)
    others = []
    for source in sources:
        report = ReadReport()
        sample = sample_source(trained, source, report, reading=reading, max_tokens=max_tokens)
        sys.stderr.writelines(f"{source.name}: {line}\n" for line in report.lines()[1:])
        sys.stderr.writelines(f"{line}\n" for line in report.losses.warnings(source.name))
        (losses,) = compare(start, trained, {source.name: sample.tokens}, longest_tokens=sample.longest_tokens)
        score = score_answers(trained, sample.questions, writes_all=bool(predictions))
        others.append(replace(losses, sample=sample, score=score))
    heldout = compare(start, trained, heldout_tokens(trained, store))
    score = score_answers(trained, heldout_questions(trained, store), writes_all=bool(predictions))
    total = replace(in_total(heldout, evaluation_set(trained)), score=score)
    scored = [(trained.manifest.run_id, result.name, result.score) for result in (total, *others) if result.score]
    if predictions:
        write_predictions(predictions, scored)
    scores = ({}, {}) if harness is None else (harness.scores(start), harness.scores(trained))
    general = ask_general_questions(start, trained)
    document = evaluation_document(trained, total, sources=heldout, others=others, scores=scores, general=general)
    if as_json:
        say_json(document)
    else:
        print_evaluation(document)
        for _, name, score in scored:
            if lines := score_lines(name, score):
                say(*lines)
        if lines := forgetting_lines(general):
            say("\n".join(["", *lines]))
