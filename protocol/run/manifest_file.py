"""The manifest as the TOML file that an organiser edits, and the help on its fields."""

import tomllib
from collections.abc import Mapping
from typing import Any, get_args

import tomlkit
from pydantic import ValidationError
from pydantic.fields import FieldInfo
from tomlkit.items import InlineTable, Table

from protocol.errors import UserError, first_problem
from protocol.helpers.safe_text import escaped
from protocol.run.kinds import KINDS, manifest_from_fields
from protocol.run.manifest import Manifest, Section

_TOML_HEADING = "Manifest of an llm-node run. Edit it only before you publish the run; afterwards use `llm-node amend`."


def manifest_from_toml(text: str) -> Manifest:
    """Parse and check the organiser's file.

    Raises:
        UserError: `text` is not TOML, or a key or value is wrong; the message names the field.
    """
    try:
        manifest = manifest_from_fields(tomllib.loads(text))
    except ValidationError as error:
        raise UserError(first_problem(error, "manifest")) from None
    except RecursionError:
        raise UserError("manifest is not valid TOML: nested too deeply; remove the nesting") from None
    except ValueError as error:  # TOMLDecodeError, or an integer of thousands of digits
        raise UserError(escaped(f"manifest is not valid TOML: {error}; correct that line")) from None
    if manifest.kind != "custom" and bool(manifest.dpo_beta) != bool(manifest.data.heldout_pairs):
        # The shards have pairs only with DPO. The other objective would train the wrong answers, without any error.
        raise UserError(
            "inner.dpo_beta cannot be turned on or off after the data is prepared; restore it, or run `llm-node init` "
            f"again {'with' if manifest.dpo_beta else 'without'} --dpo"
        )
    return manifest


def manifest_to_toml(manifest: Manifest) -> str:
    """A TOML file with each field's description as a comment."""
    document = tomlkit.document()
    document.add(tomlkit.comment(_TOML_HEADING))
    _add_fields(document, manifest)
    return tomlkit.dumps(document)


def _in_file_order(fields: Mapping[str, FieldInfo]) -> list[tuple[str, FieldInfo]]:
    """The sections of a kind come before those that all runs have."""
    return sorted(fields.items(), key=lambda item: item[0] in ("sync", "initial_state"))


def _add_fields(table: tomlkit.TOMLDocument | Table, section: Section) -> None:
    """Add the fields of `section` that have a value, each below its description."""
    for name, field in _in_file_order(type(section).model_fields):
        value, name = getattr(section, name), field.alias or name
        if isinstance(value, Section):
            inner = tomlkit.table()
            _add_fields(inner, value)
            table.add(tomlkit.nl())
            table.add(tomlkit.comment((value.__doc__ or "").strip().splitlines()[0]))
            table.add(name, inner)
            inner.trivia.indent = ""  # tomlkit would put an empty line between the comment and the table
        elif isinstance(value, list) and value and isinstance(value[0], Section):
            table.add(tomlkit.comment(" ".join((field.description or "").split())))
            table.add(name, [row.model_dump() for row in value])
        elif value is not None:
            if field.description:
                table.add(tomlkit.comment(" ".join(field.description.split())))
            table.add(name, _inline_table(value) if isinstance(value, dict) else value)


def _inline_table(values: Mapping[str, Any]) -> InlineTable:
    """A usual table would be moved away from its comment, to the end of the section."""
    table = tomlkit.inline_table()
    table.update(values)
    return table


def describe_fields() -> str:
    """Every field of the manifest with its default and meaning, as Markdown."""
    lines = [
        "**What the manifest holds** (`--set section.field=value`; `init` replaces some defaults to fit the model):"
    ]
    kinds: list[type[Section]] = [*KINDS.values(), Manifest]
    fields = {field.alias or name: field for kind in kinds for name, field in kind.model_fields.items()}
    for name, field in _in_file_order(fields):
        section = (*get_args(field.annotation), field.annotation)[0]
        if isinstance(section, type) and issubclass(section, Section):
            lines.append(f"**[{name}]** {(section.__doc__ or '').strip()}")
            lines += [_describe(key, sub) for key, sub in section.model_fields.items()]
        else:
            lines.append(_describe(name, field))
    return "\n\n".join(lines)


def _describe(name: str, field: FieldInfo) -> str:
    default = "" if field.is_required() or field.default is None else f" [{field.default}]"
    return f"`{name}`{default}: {' '.join((field.description or '').split())}"
