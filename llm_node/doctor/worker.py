"""The process that runs the checks (see supervisor.py). It writes each finding as a line of JSON."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import asdict
from typing import TextIO

from llm_node.doctor.finding import Finding
from llm_node.doctor.installation import check_packages
from llm_node.doctor.supervisor import CheckRequest
from protocol.errors import first_leaf
from protocol.helpers.install_hints import repair_remedy
from protocol.helpers.safe_text import escaped


async def _findings(request: CheckRequest) -> AsyncIterator[Finding]:
    yield (packages := check_packages())
    if packages.level == "failure":  # every other check needs them
        return
    try:
        from llm_node.doctor.examination import examine
        from llm_node.doctor.report import report

        if request.is_report:
            for finding in report():
                yield finding
            return
        async for finding in examine(request):
            yield finding
    except Exception as error:  # a task root
        cause = first_leaf(error)
        text = escaped(f"the checks ended early ({type(cause).__name__}: {cause})")
        yield Finding("doctor", "failure", text, f"report this as a bug, or {repair_remedy()}")


async def _report(request: CheckRequest, output: TextIO) -> None:
    async for finding in _findings(request):
        output.write(json.dumps(asdict(finding)) + "\n")
        output.flush()


def _main() -> None:
    with os.fdopen(os.dup(1), "w") as output:
        os.dup2(2, 1)  # libraries and drivers may print, too
        asyncio.run(_report(CheckRequest(**json.load(sys.stdin)), output))
    os._exit(0)  # a driver that hangs while it is unloaded must not keep the user waiting


if __name__ == "__main__":
    _main()
