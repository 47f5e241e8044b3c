"""limits.toml, the file in a home with the owner's limits. It is optional, and can be edited while the peer runs.

So the file counts, and not its copy (protocol/helpers/state_files.py). The copy has the last valid content. It is used only
if the file looks like the result of a crash: it is empty, has zero bytes, or is the beginning of the copy.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomlkit
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from tomlkit.exceptions import TOMLKitError

from node.limits.schedule import parse_schedule
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically
from protocol.helpers.safe_text import escaped
from protocol.helpers.state_files import keep_copy, read_copy, remove_state, report_damage, restore_from_copy, set_aside

BYTES_PER_MBIT = 125_000


class Limits(BaseModel):
    """The owner's limits. For numbers, 0 means no limit. The file shows each description as a comment."""

    model_config = ConfigDict(
        strict=True, frozen=True, extra="forbid", allow_inf_nan=False, use_attribute_docstrings=True
    )

    hours: str = Field(default="all", max_length=200)
    """Train only in these hours of local time, such as 22:00-07:00, or 'mon-fri 22-7,sat-sun 0-24'; or all."""
    duty: int = Field(default=100, ge=5, le=100)
    """Compute only this percentage of the time, against heat and noise."""
    pause_on_battery: bool = True
    """Pause while the machine runs on battery."""
    pause_at_load: int = Field(default=0, ge=0, le=100)
    """Pause while other programs use more than this percentage of all CPU cores, such as 25; 0 for never."""
    upload_mbit: float = Field(default=0.0, ge=0.0, le=1e6)
    """Upload at most this many Mbit/s; 0 for no limit."""
    download_mbit: float = Field(default=0.0, ge=0.0, le=1e6)
    """Download at most this many Mbit/s; 0 for no limit."""
    monthly_gb: float = Field(default=0.0, ge=0.0, le=1e9)
    """Go offline after this many GB of upload and download together in a calendar month; 0 for no limit."""
    disk_gb: float = Field(default=0.0, ge=0.0, le=1e9)
    """Pause if the home folder could grow beyond this many GB; 0 for no limit."""

    @field_validator("hours")
    @classmethod
    def _hours_are_valid(cls, text: str) -> str:
        parse_schedule(text)
        return text

    @field_validator("upload_mbit", "download_mbit")
    @classmethod
    def _rate_is_usable(cls, mbit: float) -> float:
        if 0.0 < mbit < 0.5:
            raise ValueError("use at least 0.5, because a peer needs that to stay in contact; or 0 for no limit")
        return mbit

    def lines(self) -> list[str]:
        """Each limit that is set, in a few words."""
        lines = {
            f"train only {self.hours}": self.hours != "all",
            f"compute {self.duty} % of the time": self.duty < 100,
            "pause on battery": self.pause_on_battery,
            f"pause while other programs use more than {self.pause_at_load} % of the CPU": self.pause_at_load,
            f"upload at most {self.upload_mbit:g} Mbit/s": self.upload_mbit,
            f"download at most {self.download_mbit:g} Mbit/s": self.download_mbit,
            f"at most {self.monthly_gb:g} GB of traffic a month": self.monthly_gb,
            f"at most {self.disk_gb:g} GB of disk space": self.disk_gb,
        }
        return [line for line, is_set in lines.items() if is_set]


def read_limits(path: Path) -> Limits:
    """The limits in a file; the defaults if there is no file.

    Raises:
        UserError: the file cannot be read or has a mistake.
    """
    return _validate(_parse(path).unwrap(), path, changed=())


def change_limits(path: Path, changes: Mapping[str, Any]) -> Limits:
    """Write some limits into the file, which keeps its comments. Values that are None are ignored.

    Raises:
        UserError: a value or the file has a mistake, or the file cannot be written. Then nothing is changed.
    """
    given = {name: value for name, value in changes.items() if value is not None}
    document = _parse(path)
    limits = _validate(document.unwrap() | given, path, changed=tuple(given))
    if not given:
        return limits
    repair_limits(path)
    for name, field in Limits.model_fields.items():
        if name not in document:
            document.add(tomlkit.comment(" ".join((field.description or "").split())))
        if name not in document or name in given:
            document[name] = getattr(limits, name)
    try:
        write_atomically(path, [content := tomlkit.dumps(document).encode()])
        with contextlib.suppress(OSError):  # `repair_limits` tries again
            keep_copy(path, content)
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; free some space there") from None
    return limits


def repair_limits(path: Path) -> None:
    """Restore a damaged file from its copy, or update the copy from a valid file. A disk error changes nothing."""
    with contextlib.suppress(OSError, UserError):
        if not path.exists():
            remove_state(path)  # the owner wants no limits
        elif (copied := _copy_if_damaged(path, content := path.read_bytes())) is not None:
            restore_from_copy(path, copied, advice=", so your limits stay; to change them, use `llm-node limits`")
        elif not content:
            set_aside(path)
            report_damage(path, "it has no intact copy, so your limits are lost; set them with `llm-node limits`")
        else:
            read_limits(path)
            keep_copy(path, content)


def _copy_if_damaged(path: Path, content: bytes) -> bytes | None:
    copied = read_copy(path)
    is_cut_short = copied is not None and copied.startswith(content) and copied[len(content) :].strip()
    return copied if is_cut_short or b"\0" in content else None


def _parse(path: Path) -> tomlkit.TOMLDocument:
    try:
        content = path.read_bytes()
        return tomlkit.parse((_copy_if_damaged(path, content) or content).decode("utf-8-sig"))
    except FileNotFoundError:
        return tomlkit.document()
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; check its permissions") from None
    except (ValueError, TOMLKitError) as error:
        raise UserError(escaped(f"{path} is not valid TOML: {error}; correct it")) from None


def _validate(values: dict[str, Any], path: Path, *, changed: tuple[str, ...]) -> Limits:
    """Errors name the option if its field is among `changed`, and otherwise the file."""
    try:
        return Limits.model_validate(values)
    except ValidationError as error:
        problem = error.errors(include_url=False)[0]
        name = str(problem["loc"][0])
        where = f"--{name.replace('_', '-')}" if name in changed else f"{name} in {path}"
        remedy = problem["msg"].removeprefix("Value error, ").replace("Input should be", "it should be")
        if problem["type"] == "extra_forbidden":
            raise UserError(
                escaped(f"{where} is not a limit; delete it, or use one of {', '.join(Limits.model_fields)}")
            ) from None
        raise UserError(escaped(f"{where} cannot be {problem['input']!r:.40}; {remedy}")) from None
