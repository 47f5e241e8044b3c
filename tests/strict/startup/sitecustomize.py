"""Appends the warnings and background failures of this process to a file that tests/strict/plugin.py reads.

Python imports `sitecustomize` when it starts, and the plugin puts this folder on PYTHONPATH. So this reaches every Python
process below a test. It imports only the standard library, and the process prints the same as without it.
For the same reason, this is also the place that hides the machine's GPUs, and that loads coverage_at_exit.py.
"""

import contextlib
import json
import logging
import os
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

VARIABLE = "TEST_WARNINGS_FILE"  # without the prefix LLM_NODE_, which `train` does not pass to its children
"""Holds the path of the file. Each line is a JSON list: the warning, and where it came from."""
REAL_GPU = "TEST_REAL_GPU"
"""`make test-gpu` sets this variable. Without it, no process sees the machine's GPUs."""

_LOGGERS = {"averaging", "bootstrap", "kernels", "llm_node", "model", "node", "protocol", "asyncio", "concurrent"}
_FAILURE_EVENTS = {"checkpoint_failed", "disk_error", "prefetch_failed", "snapshot_failed"}
"""Failures of a node's own background work. Other events, such as `alone` or `hop_failed`, describe the swarm."""
_HIDDEN_BY_DEFAULT = (DeprecationWarning, PendingDeprecationWarning, ImportWarning, ResourceWarning)


def _record(source: str, text: str, error: BaseException | None = None) -> None:
    origin = f"in process {os.getpid()}: {' '.join(sys.argv)[:200]}\n"
    if error is not None:
        text += f" {type(error).__name__}: {error}"
        origin += "".join(traceback.format_exception(error))
    # A process may outlive pytest, which deletes the folder. A single write keeps the lines of processes apart.
    with contextlib.suppress(OSError), open(os.environ.get(VARIABLE, os.devnull), "ab", buffering=0) as file:
        file.write(b"\n" + json.dumps([f"{source}: {text}", origin]).encode() + b"\n")


def watch_logging() -> None:
    """Record logged warnings. This adds no handler, because that would turn off `logging.lastResort`."""
    call_handlers = logging.Logger.callHandlers

    def record_and_call(self: logging.Logger, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING and record.name.partition(".")[0] in _LOGGERS:
            _record(record.name, record.getMessage(), record.exc_info[1] if record.exc_info else None)
        call_handlers(self, record)

    logging.Logger.callHandlers = record_and_call  # type: ignore[method-assign]


def watch_events(event_log: Any) -> None:
    """Record the failure events that pass the class `EventLog`."""
    emit = event_log._emit

    def record_and_emit(self: object, event: Any) -> None:
        if event.name in _FAILURE_EVENTS:
            _record(event.name, event.fields["reason"])
        emit(self, event)

    event_log._emit = record_and_emit


def hide_gpus(torch: Any) -> None:
    """Do what the variables of tests/conftest.py cannot do: hide Apple's and Intel's GPUs, and an old driver of NVIDIA."""
    torch._C._mps_is_available = lambda: False
    if torch.version.xpu:
        torch._C._xpu_getDeviceCount = lambda: 0
    with warnings.catch_warnings(action="ignore"):
        torch.cuda.is_available()  # only the first call warns of the driver


def after_import(module_name: str, action: Callable[[Any], None]) -> None:
    """Call `action` with a module if this process imports it. Some processes must not import torch or our packages."""

    class Importer(SourceFileLoader):
        @classmethod
        def find_spec(
            cls, name: str, path: Sequence[str] | None, target: ModuleType | None = None
        ) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path) if name == module_name else None
            if spec is not None:
                spec.loader = cls(name, str(spec.origin))
            return spec

        def exec_module(self, module: ModuleType) -> None:
            super().exec_module(module)
            action(module)

    sys.meta_path.insert(0, Importer)


def _watch_interpreter() -> None:
    """Record Python's warnings, and exceptions in threads and finalizers. pytest does that in its own process."""
    show_warning = warnings.showwarning
    thread_hook = threading.excepthook
    unraisable_hook = sys.unraisablehook

    def on_warning(message: Warning | str, category: type[Warning], filename: str, lineno: int, *rest: Any) -> None:
        if category is ResourceWarning and sys.is_finalizing():  # the system closes all files of an ending process
            return
        _record(category.__name__, f"{message} ({filename}:{lineno})")
        if not issubclass(category, _HIDDEN_BY_DEFAULT):
            show_warning(message, category, filename, lineno, *rest)

    def on_thread_error(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_type is not SystemExit:
            _record("threading", "a thread failed:", failure.exc_value)
        thread_hook(failure)

    def on_unraisable(failure: Any) -> None:
        if failure.exc_type not in (KeyboardInterrupt, SystemExit):  # a signal can arrive anywhere
            _record("sys", "an exception was ignored:", failure.exc_value)
        unraisable_hook(failure)

    warnings.simplefilter("default")
    warnings.showwarning = on_warning  # type: ignore[assignment]
    threading.excepthook = on_thread_error
    sys.unraisablehook = on_unraisable


if __name__ == "sitecustomize":
    watch_logging()
    after_import("node.events", lambda events: watch_events(events.EventLog))
    if not os.environ.get(REAL_GPU):
        after_import("torch", hide_gpus)
    _watch_interpreter()
    if "coverage" in sys.modules:  # it has started with this process
        import_module("coverage_at_exit").install()
