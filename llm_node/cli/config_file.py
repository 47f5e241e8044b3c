"""Reads the file of `llm-node train --config`: TOML whose keys are the names of the options.

The file is turned into arguments for the command's own parser, so a new option needs no code here.

The file may come from a stranger. So it chooses how a model is trained, but not where anything is sent: options of the
sections on the network and on watching the run are refused, and so are those in `_OWNER_ONLY`. Its paths must lead into
the current folder, because the members of a run get its data.
"""

import difflib
import json
import os
import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import typer

from llm_node.cli.help import CommandWithHelp, section_of
from llm_node.cli.options import DATA_SECTION, MACHINE_SECTION, RUN_SECTION, SHORT_SETTINGS
from llm_node.cli.output import say
from model.data.symbolic_links import leads_outside
from node.storage.origin import CONFIG_FILE
from protocol.errors import UserError
from protocol.helpers.safe_text import escaped, printable
from protocol.run.manifest import HUB_NAME

_MAX_BYTES = 1 << 16
_SECTIONS = None, RUN_SECTION, DATA_SECTION, MACHINE_SECTION
_OWNER_ONLY = "config", "home", "if-changed", "keep-secrets", "share-secrets"
_PATH_METAVAR = re.compile("PATH|FOLDER|FILE|SOURCE")
_LENGTHS = "epochs", "tokens", "days", "sync.total_epochs", "sync.total_tokens", "sync.total_s"


class CommandWithConfig(CommandWithHelp):
    """A command that also takes its options from the file of `--config`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        typed, _, _ = self.make_parser(ctx).parse_args(args=[*args])
        if not typed.get("config") or typed.get("help"):
            return super().parse_args(ctx, args)
        path = Path(os.path.expanduser(typed["config"]))
        path = path / CONFIG_FILE if os.path.isdir(path) else path
        options = {_key(option): option for option in self.params}
        given = [key for key, option in options.items() if typed.get(option.name) is not None]
        given += [setting.partition("=")[0] for setting in typed.get(options["set"].name) or ()]
        try:
            added = [*_arguments(_read(path), options, overridden={*map(_subject, given)})]
        except UserError as error:
            raise UserError(f"{path}: {error}") from None
        try:
            rest = super().parse_args(ctx, [*added, *args])
        except typer.BadParameter as error:
            if error.param is None or not any(word.startswith(f"{error.param.opts[0]}=") for word in added):
                raise
            raise UserError(f"{path}: {_key(error.param)} has a wrong value ({error.message}); correct it") from None
        say(f"Options from {path}: {shlex.join(added) or 'none'}")
        return rest


def shareable_options(context: Any) -> dict[str, Any]:
    """The given options by their keys, without paths and without those that concern only this machine or its owner."""
    options = {
        _key(option): context.params[option.name]
        for option in context.command.params
        if context.get_parameter_source(option.name).name == "COMMANDLINE"
        and _is_allowed(option)
        and section_of(option) != MACHINE_SECTION
        and not _takes_path(option)
        and not (option.is_flag and context.params[option.name] == option.default)
    }
    if re.fullmatch(rf"\w+|{HUB_NAME}", model := context.params["model"]) and not os.path.exists(model):
        options["model"] = model
    return {key: [*value] if isinstance(value, tuple) else value for key, value in options.items()}


def _key(option: Any) -> str:
    return str(option.opts[0]).removeprefix("--")


def _is_allowed(option: Any) -> bool:
    return section_of(option) in _SECTIONS and _key(option) not in _OWNER_ONLY


def _takes_path(option: Any) -> bool:
    return _key(option) == "model" or _PATH_METAVAR.search(option.metavar or "") is not None


def _subject(name: str) -> str:
    """Options and fields of `--set` that set the same thing have the same subject."""
    return "length" if name in _LENGTHS else SHORT_SETTINGS.get(name, name)


def _read(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_BYTES + 1)
        if len(data) > _MAX_BYTES:
            raise UserError("it is too long for a file of options; name a TOML file with --config")
        return tomllib.loads(data.decode(json.detect_encoding(data)))  # editors on Windows write byte order marks
    except OSError as error:
        raise UserError(f"{error.strerror}; name a TOML file with --config") from None
    except (ValueError, RecursionError) as error:
        raise UserError(
            f'it is not TOML in UTF-8 ({escaped(str(error), 100)}); write lines such as model = "10m" and epochs = 2'
        ) from None


def _arguments(document: Mapping[str, Any], options: Mapping[str, Any], *, overridden: set[str]) -> Iterator[str]:
    """The arguments for all entries whose `_subject` is not overridden."""
    seen = set()
    for name, value in document.items():
        key = name.removeprefix("--").replace("_", "-")
        if key not in options:
            close = difflib.get_close_matches(key, [key for key in options if _is_allowed(options[key])], n=1)
            remedy = f"did you mean {close[0]}?" if close else "`llm-node train --help` lists them"
            remedy = "write the fields of --set under [set]" if isinstance(value, dict) else remedy
            raise UserError(f"there is no option {escaped(name, 40)}; {remedy}")
        if key in seen:
            raise UserError(f"{key} is given twice; remove one")
        seen.add(key)
        if key == "set":
            settings = _settings(value) if isinstance(value, dict) else _texts(options[key], value)
            yield from (f"--set={text}" for text in settings if _subject(text.partition("=")[0]) not in overridden)
        elif _subject(key) not in overridden:
            yield from _option_arguments(options[key], value)


def _option_arguments(option: Any, value: object) -> list[str]:
    key = _key(option)
    if not _is_allowed(option):
        raise UserError(f"a file may not set {key}, because it may be a stranger's; give --{key} on the command line")
    if option.is_flag:
        if not isinstance(value, bool):
            raise UserError(f"{key} must be true or false, without quotes; correct it")
        return [*(option.opts if value else option.secondary_opts)[:1]]
    texts = _texts(option, value)
    for text in texts if _takes_path(option) else ():
        if not _is_near(text):
            raise UserError(
                f"{key} names {escaped(text, 100)}, but a file may only name visible paths inside the current folder, "
                f"the Hub and https addresses; if you trust it, give --{key} on the command line"
            )
    return [f"--{key}={text}" for text in texts]


def _texts(option: Any, value: object) -> list[str]:
    values = value if isinstance(value, list) and option.multiple else [value]
    if not all(type(item) in (str, int, float) for item in values):
        raise UserError(f"{_key(option)} must be one text or number{', or a list' * option.multiple}; correct it")
    return [_without_controls(str(item)) for item in values]


def _settings(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for name, value in table.items():
        if isinstance(value, dict) and prefix.count(".") < 2:  # the deepest field is sync.outer.lr
            yield from _settings(value, f"{prefix}{name}.")
        else:
            text = value if isinstance(value, str) else json.dumps(value, default=str)
            yield _without_controls(f"{prefix}{name}={text}")


def _without_controls(text: str) -> str:
    """The options are printed, and must not be able to hide each other."""
    if printable(text) != text:
        raise UserError(f"{escaped(text, 100)} has characters that cannot be printed; remove them")
    return text


def _is_near(text: str) -> bool:
    """Whether a value is an https address, a name on the Hub, or a visible path inside the current folder.

    A weight or a split may follow a path, so each part before a colon or a comma is checked too.
    """
    if re.match(r"(?!https|hf)\w+://", text, re.IGNORECASE):
        return False
    beginnings = [text, *(text[: match.start()] for match in re.finditer("[:,]", text))]
    paths = [Path(os.path.expanduser(part.removeprefix("hf:"))) for part in beginnings if part]
    here = Path(os.path.realpath("."))
    return not any(leads_outside(path, here) or Path(os.path.realpath(path)) == here for path in paths)
