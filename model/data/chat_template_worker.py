"""The process in which a chat template runs. chat_template.py starts it and sets the limits.

It reads lines of JSON: first the template, then conversations. It replies to each conversation with a line of JSON: the
text, or null. If it exceeds a limit, it ends without a reply.

The time limit counts CPU time, so a busy or suspended machine does not exceed it. A template cannot wait for anything. The
system ends the process with SIGPROF, which also works during a long operation in C, and after the parent has died.
"""

import contextlib
import json
import re
import resource
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from jinja2 import Template, TemplateError
from jinja2.sandbox import ImmutableSandboxedEnvironment as Sandbox

T = TypeVar("T")


def _compile(source: str) -> Template:
    def raise_exception(message: str) -> None:
        raise TemplateError(message)

    sandbox = Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
    sandbox.filters["tojson"] = partial(json.dumps, ensure_ascii=False)
    now = time.localtime()  # a prompt and its answer are rendered separately, and must show the same time
    sandbox.globals.update(raise_exception=raise_exception, strftime_now=lambda form: time.strftime(form, now))
    del sandbox.globals["dict"]  # a stranger's template could leave the sandbox with `dict[0].mro()`
    # `{% generation %}` and `{% endgeneration %}` mark answers for some trainers, and write nothing.
    return sandbox.from_string(re.sub(r"({%-?\s*)(end)?generation\b", r"\1set _ = 0", source))


def _end_at(cpu_s: float) -> None:
    """End this process when it has used this much CPU time in total."""
    signal.setitimer(signal.ITIMER_PROF, max(cpu_s - time.process_time(), 1e-6))


def _serve() -> None:
    setup = json.loads(sys.stdin.buffer.readline())
    with contextlib.suppress(ValueError, OSError):  # the limit is lower already, or the system has none (macOS)
        resource.setrlimit(resource.RLIMIT_AS, (setup["memory_bytes"], setup["memory_bytes"]))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    deadline_s = time.process_time() + setup["reserve_s"]
    _end_at(deadline_s)  # before compiling, because Jinja computes constant expressions then
    template = _unless_it_fails(partial(_compile, setup["source"]))
    for request in map(json.loads, sys.stdin.buffer):
        deadline_s = min(deadline_s, time.process_time() + setup["reserve_s"]) + request["cpu_s"]
        _end_at(deadline_s)
        reply = None if template is None else _unless_it_fails(partial(_reply, template, request))
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()


def _reply(template: Template, request: dict[str, Any]) -> str:
    return template.render(request["variables"])[: request["cut_at"]]


def _unless_it_fails(function: Callable[[], T]) -> T | None:
    try:
        return function()
    except MemoryError:
        raise
    except Exception:  # templates can raise any error
        return None


if __name__ == "__main__":
    _serve()
