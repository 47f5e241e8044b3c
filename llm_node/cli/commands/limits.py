"""The commands with which an owner limits a peer: `llm-node limits`, `pause` and `resume`."""

import os
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from llm_node.cli.options import IS_RESTART, HomeOption, seconds_in
from llm_node.cli.output import say
from node.limits import own_pause
from node.limits.settings import Limits, change_limits, read_limits
from node.units import size
from protocol.errors import UserError

if TYPE_CHECKING:
    from node.storage.home import Home


def _option(name: str, metavar: str | None = None) -> Any:
    """The option for a field of `Limits`. A field without a `metavar` is a switch."""
    flag = name.replace("_", "-")
    description = Limits.model_fields[name].description
    return typer.Option(
        f"--{flag}" if metavar else f"--{flag}/--no-{flag}",
        metavar=metavar,
        help=description if metavar else f"{description} --no-{flag} turns that off.",
        rich_help_panel="Your limits (kept in limits.toml)",
    )


HoursOption = Annotated[str | None, _option("hours", "FROM-TO")]
DutyOption = Annotated[int | None, _option("duty", "PERCENT")]
BatteryOption = Annotated[bool | None, _option("pause_on_battery")]
LoadOption = Annotated[int | None, _option("pause_at_load", "PERCENT")]
UploadOption = Annotated[float | None, _option("upload_mbit", "MBIT")]
DownloadOption = Annotated[float | None, _option("download_mbit", "MBIT")]
QuotaOption = Annotated[float | None, _option("monthly_gb", "GB")]
DiskOption = Annotated[float | None, _option("disk_gb", "GB")]


def save_limit_options(context: typer.Context, home: Home) -> Limits:
    """Write the limits among a command's options into limits.toml."""
    if os.environ.get(IS_RESTART):
        return read_limits(home.limits)
    return change_limits(home.limits, {name: context.params[name] for name in Limits.model_fields})


def limits(
    context: typer.Context,
    hours: HoursOption = None,
    duty: DutyOption = None,
    pause_on_battery: BatteryOption = None,
    pause_at_load: LoadOption = None,
    upload_mbit: UploadOption = None,
    download_mbit: DownloadOption = None,
    monthly_gb: QuotaOption = None,
    disk_gb: DiskOption = None,
    home: HomeOption = None,
) -> None:
    """Show or change your limits. A running peer follows them within seconds."""
    from node.storage.home import Home

    place = Home.at(home)
    lines = save_limit_options(context, place).lines() or ["none"]
    say(f"Limits in {place.limits}:", *(f"  {line}" for line in lines), *_state_lines(place, with_traffic=True))


def pause(
    duration: Annotated[str, typer.Argument(help="Such as 30m, 2h or 3d [default: until `llm-node resume`]")] = "",
    home: HomeOption = None,
) -> None:
    """Pause training, and free its memory. The pause also lasts over a restart."""
    from node.storage.home import Home

    place = Home.at(home)
    own_pause.pause(place.pause, until_s=time.time() + seconds_in(duration) if duration else float("inf"))
    say(*_state_lines(place))


def resume(home: HomeOption = None) -> None:
    """End a pause of `llm-node pause`."""
    from node.storage.home import Home

    place = Home.at(home)
    own_pause.resume(place.pause)
    say(*_state_lines(place) or ["The peer of this home may train again."])


def _state_lines(home: Home, *, with_traffic: bool = False) -> list[str]:
    """Why the peer is paused, as far as that is known without asking it."""
    from node.events import EventLog
    from node.limits.monitor import LimitsMonitor

    try:
        monitor = LimitsMonitor(home, EventLog())
    except UserError as error:  # `pause` and `resume` work anyway
        return [f"Done, but {error}"]
    monitor.poll()
    traffic = [f"Traffic this month: {size(monitor.month_bytes)}"] * with_traffic
    return traffic if monitor.pause is None else [*traffic, f"Paused: {monitor.pause.sentence}"]
