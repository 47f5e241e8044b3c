"""Makes the commands in our messages work when the user pastes them.

A message names a command in backticks, as in `llm-node resume`. The code that writes it does not know how this process
was started, and its text may also go to other peers, which must not see our paths. So the command is completed only when
it is printed: with the path of the program if that is not on the PATH, and with the user's `--home`, and with the id of
the run, because another run may be the latest one when the command is pasted.

`llm-node ... --answer-column NAME` stands for the user's own command with options that name columns. The same
works with `--lora` and `--stages`.

Write a command for another machine without backticks, so that it stays as it is. Quote paths with `shlex.quote`.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any

_NAME = "llm-node"
_COMMAND = re.compile(rf"`{_NAME} ([^`]+)`")
_OWN_COMMAND = re.compile(r"\.\.\.( --[a-z]+-column ('[^'\\]*'|[\w@%+=:,./-]+)| --(lora|stages) [0-9]+)+")
"""Messages also quote file names and data, which must not be able to add anything else to the user's own command."""

_given: dict[str, str] = {}
"""The options of this process that printed commands repeat."""
_flags: dict[str, set[str]] = {}
"""For each command, such as "identity show", the options that it has."""


def learn_commands(program: Any) -> None:
    """Note the options of all commands of the program, which is a group of typer. Forget the repeated options."""
    _given.clear()
    _flags.update(_flags_of(program, ""))


def _flags_of(group: Any, prefix: str) -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            found |= _flags_of(command, f"{prefix}{name} ")
        else:
            found[prefix + name] = {flag for parameter in command.params for flag in parameter.opts}
    return found


def repeat_option(flag: str, value: str) -> None:
    """Add this option to all printed commands that have it."""
    _given[flag] = value


def repeat_run(run_id: str) -> None:
    """Call this as soon as a command knows its run. Unlike a name, the id means the same run later."""
    repeat_option("--run", run_id[:12])


def has_command(text: str) -> bool:
    """Whether `text` names a command. Such a text must be printed without inserting line breaks."""
    return _COMMAND.search(text) is not None


def pasteable(text: str) -> str:
    """`text` with each of its commands completed."""
    return _COMMAND.sub(lambda match: f"`{_program()} {_with_options(match[1])}`", text)


def _with_options(arguments: str) -> str:
    if _OWN_COMMAND.fullmatch(arguments):
        return shlex.join(sys.argv[1:]) + arguments.removeprefix("...")
    words = arguments.split()
    accepted = _flags.get(" ".join(words[:2])) or _flags.get(" ".join(words[:1]), set())
    if words[:1] == ["bootstrap"] and words[1:] and not words[1].startswith("--"):  # its manifest names the run
        accepted = accepted - {"--run"}
    missing = [flag for flag in _given if flag in accepted and flag not in words and "--help" not in words]
    return " ".join([arguments, *(shlex.join([flag, _given[flag]]) for flag in missing)])


def _program() -> str:
    """What starts this program in the user's shell."""
    started = Path(sys.argv[0])
    if started.parts[-2:] == ("llm_node", "__main__.py"):
        return shlex.join([sys.executable, "-m", "llm_node"])
    if started.name != _NAME or not started.is_file():  # another program has called us
        return _NAME
    on_path = shutil.which(_NAME)
    return _NAME if on_path and os.path.samefile(on_path, started) else shlex.quote(str(started.absolute()))
