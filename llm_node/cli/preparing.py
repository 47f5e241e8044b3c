"""Prepares a run for `llm-node init` and `llm-node train`, with a progress bar and a report."""

from collections.abc import Callable

from bootstrap.creation.new_run import Drafts, make_run, run_data
from bootstrap.creation.run_request import RunRequest
from llm_node.cli.reports.data_report import data_lines, progress_bar, source_warnings
from llm_node.cli.reports.estimate_report import data_warnings, steps_lines
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest


def prepare_run(
    request: RunRequest, home: Home, check_draft: Callable[[Drafts], None] | None = None, *, device: str = "auto"
) -> tuple[Manifest, list[str], list[str]]:
    """Store the run's data in the home; returns its manifest, a report, and the warnings that end it. See `make_run`."""
    store = BlobStore(home.prepared)
    with progress_bar() as progress:
        data = run_data(request, progress)
        manifest = make_run(
            request,
            store,
            data=data,
            private=home.organiser_folder(),
            home=home,
            check_draft=check_draft,
            device=device,
        )
    report = [
        *data_lines(manifest, data.results, store),
        *data.notes,
        *steps_lines(manifest),
        *data_warnings(manifest, source_epochs=data.source_epochs),
    ]
    return manifest, report, source_warnings(data.results)
