"""The process in which a chat template runs. chat_template.py starts it and sets the limits.

It replies to each batch of conversations with their texts, or None. If it exceeds a limit, it ends without a reply.

The time limit counts CPU time, so a busy or suspended machine does not exceed it. A template cannot wait for anything. The
system ends the process with SIGPROF, which also works during a long operation in C, and after the parent has died.
"""

import json
import re
import resource
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from jinja2 import Template, TemplateError
from jinja2.sandbox import ImmutableSandboxedEnvironment as Sandbox
from jinja2.utils import Namespace

from protocol.helpers.child_main import receive, reply, set_limits


class _PublicNamespace(Namespace):
    """Refuses names such as `__html__`. Python and Jinja would call their values without asking the sandbox."""

    def __setitem__(self, name: str, value: object) -> None:
        if str(name).startswith("_"):
            raise TemplateError("a name in a namespace begins with an underscore")
        super().__setitem__(name, value)


def _namespace(*pairs: Any, **values: object) -> Namespace:
    namespace = _PublicNamespace()
    for name, value in dict(*pairs, **values).items():
        namespace[name] = value
    return namespace


def _to_json(value: object, **options: Any) -> str:
    """The other options of `json.dumps` take functions, which it would call without asking the sandbox."""
    if options.keys() - {"ensure_ascii", "indent", "separators", "sort_keys"}:
        raise TemplateError("tojson has no such option")
    return json.dumps(value, **{"ensure_ascii": False, **options})


def _compile(source: str) -> Template:
    def raise_exception(message: str) -> None:
        raise TemplateError(message)

    sandbox = Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
    sandbox.filters["tojson"] = _to_json
    now = time.localtime()  # a prompt and its answer are rendered separately, and must show the same time
    sandbox.globals.update(raise_exception=raise_exception, strftime_now=lambda form: time.strftime(form, now))
    sandbox.globals["namespace"] = _namespace
    # With the class itself, a stranger's template could leave the sandbox by `dict[0].mro()`.
    sandbox.globals["dict"] = lambda *pairs, **values: dict(*pairs, **values)
    # `{% generation %}` and `{% endgeneration %}` mark answers for some trainers, and write nothing.
    template = sandbox.from_string(re.sub(r"({%-?\s*)(end)?generation\b", r"\1set _ = 0", source))
    template.globals = dict(template.globals)  # each rendering copies them, which is slow for Jinja's ChainMap
    return template


def _end_at(cpu_s: float) -> None:
    """End this process when it has used this much CPU time in total."""
    signal.setitimer(signal.ITIMER_PROF, max(cpu_s - time.process_time(), 1e-6))


def serve(source: str, memory_bytes: int, reserve_s: float) -> None:
    """Render conversations with the template `source`, until the parent ends this process."""
    set_limits({resource.RLIMIT_AS: memory_bytes})
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    deadline_s = time.process_time() + reserve_s
    _end_at(deadline_s)  # before compiling, because Jinja computes constant expressions then
    template = _unless_it_fails(partial(_compile, source))
    while True:
        jobs, cpu_s = receive()
        deadline_s = min(deadline_s, time.process_time() + reserve_s) + cpu_s
        _end_at(deadline_s)
        reply([template and _unless_it_fails(partial(_render, template, *job)) for job in jobs])


def _render(template: Template, variables: dict[str, Any], cut_at: int) -> str:
    return template.render(variables)[:cut_at]


def _unless_it_fails[T](function: Callable[[], T]) -> T | None:
    try:
        return function()
    except MemoryError:
        raise
    except Exception:  # templates can raise any error
        return None
