"""Entry point of the `llm-node` command. Errors that the user can fix are printed as one line, without a traceback.
Notes that were added to an error follow it, each on its own line.

Exit codes: 0 success, 1 error, 2 wrong options, 130 interrupted with Ctrl-C.
"""

import atexit
import contextlib
import gc
import io
import json
import logging
import os
import sys
from typing import TextIO
from warnings import filterwarnings


def main() -> None:
    """Run the command line."""
    # By default torch's threads use the CPU while they wait for each other, which makes training much slower
    # when other programs are busy. GNU's OpenMP can also wait actively for some microseconds, which is a little faster.
    # OpenMP and torch read these variables once, when torch is imported.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    os.environ.setdefault("GOMP_SPINCOUNT", "1000")
    # Each of our threads multiplies its own matrices with numpy (model/training/optimizer.py).
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # NVIDIA's GPUs compute fp32 matmuls several times as fast if they may round their inputs to TF32.
    os.environ.setdefault("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", "1")
    # Without this, several AMD GPUs have no fused attention, and need much more memory.
    os.environ.setdefault("TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL", "1")
    # model/hardware/torch_builds.py says the same in one line, and with a command that suits llm-node.
    filterwarnings("ignore", r"CUDA initialization: The NVIDIA driver|Found GPU\d|\s.* with CUDA capability sm_")
    atexit.register(gc.unfreeze)  # Triton reports frozen objects as leaks
    _prepare_streams()
    try:
        from llm_node.cli.app import app
        from llm_node.cli.pasting import pasteable
        from protocol.errors import LlmNodeError
        from protocol.helpers.denormals import flushing_denormals
        from protocol.helpers.hub_timeouts import limit_hub_timeouts
        from protocol.helpers.private_folders import use_private_compile_cache
    except ImportError as error:
        sys.exit(_missing(error))
    except KeyboardInterrupt:  # later ones are caught by typer
        sys.exit(130)
    limit_hub_timeouts()
    warnings = _Warnings()
    logging.lastResort = warnings  # for commands that install no handler of their own
    try:
        use_private_compile_cache()  # before torch is imported; bitsandbytes compiles too, even with --no-compile
        with flushing_denormals():
            _await_arguments()
            app()
    except LlmNodeError as error:
        warnings.lines.clear()  # the error alone is enough
        sys.exit(pasteable("\n".join([f"llm-node: {_one_line(error)}", *getattr(error, "__notes__", ())])))
    except ImportError as error:
        sys.exit(_missing(error))
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        warnings.flush()


def _await_arguments() -> None:
    """Let a bootstrap node load its code, which takes seconds, while `train` loads its own and prepares the run. It ends if
    no arguments come."""
    from llm_node.api.command import AWAIT_ARGUMENTS

    if sys.argv[-1] == AWAIT_ARGUMENTS:
        import bootstrap.serve  # noqa: F401
        import llm_node.cli.running.terminal  # noqa: F401

        gc.freeze()
        sys.argv[-1:] = json.loads(sys.stdin.read() or sys.exit())


def _prepare_streams() -> None:
    """Replace closed streams by empty ones, and replace characters that a terminal or pipe does not have."""
    sys.stdin = sys.stdin or io.StringIO()
    sys.stdout = sys.stdout or io.StringIO()
    for stream in (sys.stdin, sys.stdout):
        if isinstance(stream, io.TextIOWrapper):
            with contextlib.suppress(OSError):  # the file behind the stream has been replaced
                stream.reconfigure(errors="replace")


class _Warnings(logging.StreamHandler[TextIO]):
    """Collects logged warnings until the command has ended, so that they do not interrupt its output."""

    def __init__(self) -> None:
        super().__init__(sys.stderr)
        self.setLevel(logging.WARNING)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        from node.events import describe_record

        self.lines.append(describe_record(record))

    def flush(self) -> None:
        """Print the warnings so far."""
        from llm_node.cli.pasting import pasteable

        while self.lines:
            sys.stderr.write(f"llm-node: warning: {pasteable(self.lines.pop(0))}\n")


def _missing(error: ImportError) -> str:
    """The error message for a package that is missing or was not built for this machine."""
    from protocol.helpers.install_hints import repair_remedy

    what = f"the package {error.name.partition('.')[0]}" if error.name else "a package"
    problem = f"cannot be loaded on this machine ({_one_line(error)})"
    if isinstance(error, ModuleNotFoundError):
        problem = "is missing"
    return f"llm-node: {what} {problem}; {repair_remedy()}"


def _one_line(error: Exception) -> str:
    return "".join(char if char.isprintable() else "·" for char in " ".join(str(error).split()))
