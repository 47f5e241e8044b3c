"""Loads the models that `--run`, `--model` and `--compare` name."""

import os

from llm_node.cli.options import chosen_run
from llm_node.cli.reports.data_report import progress_bar
from llm_node.results.trained_model import TrainedModel, load_trained
from node.storage.home import Home, manifest_fields
from protocol.errors import UserError


def chosen_model(home: Home, *, run: str | None, model: str | None, device: str) -> TrainedModel:
    """The model of `--model`, or else that of `--run`."""
    if model is None:
        return load_trained(home, chosen_run(home, run), device=device)
    if run is not None:
        raise UserError("--run and --model both name the model; leave out one of them")
    from llm_node.results.pretrained_model import load_pretrained  # slow

    with progress_bar() as progress:
        return load_pretrained(home, model, device=device, progress=progress)


def compared_model(home: Home, name: str, *, device: str) -> TrainedModel:
    """The model of one `--compare`. A run comes before a folder of the same name, which may be that of its data."""
    is_run = any(name == manifest_fields(folder).get("name") for folder in home.runs())
    if "/" in name or (os.path.isdir(name) and not is_run):
        return chosen_model(home, run=None, model=name, device=device)
    return load_trained(home, name, device=device)
