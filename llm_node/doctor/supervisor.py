"""Runs the checks in another process, and passes on their findings.

A torch build that does not suit the CPU, or a broken GPU driver, can kill or block a process without any exception. This
process loads neither, so it can still say what has happened.
"""

import contextlib
import json
import os
import select
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired

from llm_node.doctor.finding import Finding
from node.runtime.home import Home

CHECK_TIMEOUT_S = 90.0
"""Only ends a check that hangs. The first import of torch can take a minute on a slow disk."""
REPORT_TIMEOUT_S = 1800.0
"""A line of the report may have to wait for the compiler."""
_REMEDY = "reinstall llm-node with a torch build for this machine, and update the GPU's driver"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckRequest:
    """What the checking process is told. It arrives on standard input, because an invitation link is a password.

    Attributes:
        scratch: a temporary folder, which serves as the home of the test node.
        link: the volunteer's link; empty if none was given.
        addresses: all given addresses, including those in the link.
        port: the port on which the volunteer's peer listens; 0 if the machine chooses one.
        port_mapping: whether the router may be asked to forward that port.
        is_report: whether to make the report on the hardware (report.py) instead of the usual checks.
    """

    home: str
    scratch: str
    link: str
    addresses: list[str]
    port: int
    port_mapping: bool = True
    is_report: bool = False


def findings(
    home: Home, *, link: str, addresses: list[str], port: int, port_mapping: bool = True, is_report: bool = False
) -> Iterator[Finding]:
    """Run all checks, and yield each finding as soon as it is known. See `CheckRequest` for the arguments."""
    command = [sys.executable, "-P", "-m", "llm_node.doctor.worker"]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with (
        tempfile.TemporaryDirectory(prefix="llm-node-doctor-") as scratch,
        Popen(command, env=variables, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, bufsize=0, process_group=0) as worker,
    ):
        try:
            request = CheckRequest(
                home=str(home.root),
                scratch=scratch,
                link=link,
                addresses=addresses,
                port=port,
                port_mapping=port_mapping,
                is_report=is_report,
            )
            yield from _follow(worker, request)
        finally:
            _stop(worker)
            shutil.rmtree(Home(Path(scratch)).runtime, ignore_errors=True)


def _follow(worker: Popen[bytes], request: CheckRequest) -> Iterator[Finding]:
    assert worker.stdin is not None
    assert worker.stdout is not None
    worker.stdin.write(json.dumps(asdict(request)).encode())
    worker.stdin.close()
    where = "while loading torch"
    while select.select([worker.stdout], [], [], REPORT_TIMEOUT_S if request.is_report else CHECK_TIMEOUT_S)[0]:
        if not (line := worker.stdout.readline()):
            if code := worker.wait():
                reason = signal.strsignal(-code) if code < 0 else f"exit code {code}"
                yield Finding("doctor", "failure", f"the checks crashed {where} ({reason})", _REMEDY)
            return
        finding = Finding(**json.loads(line))
        where = f"after the check of {finding.check}"
        yield finding
    yield Finding("doctor", "failure", f"the checks got stuck {where}", _REMEDY)


def _stop(worker: Popen[bytes]) -> None:
    """End the worker if it still runs. It gets two seconds to end its p2pd."""
    worker.send_signal(signal.SIGINT)
    with contextlib.suppress(TimeoutExpired):
        worker.wait(2.0)
    worker.kill()
