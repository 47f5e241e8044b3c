"""Runs the checks in another process, and passes on their findings.

A torch build that does not suit the CPU, or a broken GPU driver, can kill or block a process without any exception. This
process loads neither, so it can still say what has happened.
"""

import contextlib
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from subprocess import TimeoutExpired

from llm_node.doctor.finding import Finding
from protocol.helpers.child_process import Child, ChildEndedError

CHECK_TIMEOUT_S = 90.0
"""Only ends a check that hangs. The first import of torch can take a minute on a slow disk."""
REPORT_TIMEOUT_S = 1800.0
"""A line of the report may have to wait for the compiler."""
_REMEDY = "reinstall llm-node with a torch build for this machine, and update the GPU's driver"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckRequest:
    """What the checking process is told.

    Attributes:
        scratch: a temporary folder, which serves as the home of the test node. `findings` makes it.
        link: the volunteer's link; empty if none was given.
        addresses: all given addresses, including those in the link.
        port: the port on which the volunteer's peer listens; 0 if the machine chooses one.
        port_mapping: whether the router may be asked to forward that port.
        public_relays: whether they may be used to reach a node without an open port.
        is_report: whether to make the report on the hardware (report.py) instead of the usual checks.
    """

    home: str
    link: str
    addresses: list[str]
    port: int
    port_mapping: bool = True
    public_relays: bool = True
    is_report: bool = False
    scratch: str = ""


def findings(request: CheckRequest) -> Iterator[Finding]:
    """Run all checks, and yield each finding as soon as it is known."""
    timeout_s = REPORT_TIMEOUT_S if request.is_report else CHECK_TIMEOUT_S
    with (
        tempfile.TemporaryDirectory(prefix="llm-node-doctor-") as scratch,
        Child("llm_node.doctor.worker:check", is_silent=True, timeout_s=timeout_s) as worker,
    ):
        try:
            yield from _follow(worker, replace(request, scratch=scratch))
        finally:
            _stop(worker)


def _follow(worker: Child, request: CheckRequest) -> Iterator[Finding]:
    worker.send(asdict(request))
    where = "while loading torch"
    try:
        while fields := worker.receive():
            finding = Finding(**fields)
            where = f"after the check of {finding.check}"
            yield finding
    except ChildEndedError as error:
        reason = signal.strsignal(-error.exit_code) if error.exit_code < 0 else f"exit code {error.exit_code}"
        yield Finding("doctor", "failure", f"the checks crashed {where} ({reason})", _REMEDY)
    except TimeoutError:
        yield Finding("doctor", "failure", f"the checks got stuck {where}", _REMEDY)


def _stop(worker: Child) -> None:
    """End the worker if it still runs. It gets two seconds to end its p2pd."""
    worker.process.send_signal(signal.SIGINT)
    with contextlib.suppress(TimeoutExpired):
        worker.process.wait(2.0)
    worker.close()
