"""Checks, with the bootstrap node's help, whether others can reach this machine and how fast its connection is.

On the organiser's machine, that node cannot test this from outside. There its own latest report is shown.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal

from bootstrap.reach import REMEDIES
from llm_node.doctor.finding import Finding
from llm_node.doctor.run_access import RunNode
from node.events import NodeEvent
from node.limits.monitor import WIRE_OVERHEAD
from node.peer.pausing import run_needs
from node.storage.layout import RunFile
from node.units import rate
from protocol.discovery.checkup import CHECKUP_PROTOCOL, WINDOW_S, CheckupReply, begin_checkup, measure_bytes_per_s
from protocol.errors import LlmNodeError
from protocol.run.manifest import Manifest
from protocol.run.private_streams import NotInvitedError, open_private
from protocol.wire.transport import Transport

CHECKUP_S = 25.0
_NEAR_LIMIT = 0.8
"""A speed above this fraction of the owner's limit says nothing about the connection."""
_FORWARD = "forward a TCP port such as 4001 in your router and firewall, and join with --listen /ip4/0.0.0.0/tcp/4001"

Direction = Literal["upload", "download"]


async def check_connection(
    transport: Transport, node: RunNode, *, ports: list[int], measures_speed: bool
) -> list[Finding]:
    """The findings `reachable`, `upload` and `download`, as far as the checkup gets. The node dials back at `ports`."""
    found: list[Finding] = []
    try:
        async with asyncio.timeout(CHECKUP_S):
            async for finding in _checkup(transport, node, ports=ports, measures_speed=measures_speed):
                found.append(finding)
    except NotInvitedError as error:
        found.append(Finding.of_problem("reachable", "failure", error))
    except LlmNodeError, TimeoutError:
        check = ("reachable", "upload", "download")[min(len(found), 2)]
        text = "the test broke off; the connection is very slow or unreliable"
        found.append(Finding(check, "warning", text, "stop other transfers, and try again"))
    return found


async def _checkup(
    transport: Transport, node: RunNode, *, ports: list[int], measures_speed: bool
) -> AsyncIterator[Finding]:
    async with open_private(transport, node.peer, CHECKUP_PROTOCOL) as stream:
        reply = await begin_checkup(stream, ports=ports)
        yield _reach_finding(reply)
        if not measures_speed:
            return
        if reply.status == "busy":
            text = "not tested, because your invitation was used for many speed tests"
            yield Finding(
                "upload", "warning", text, f"join without the test, or try again in {WINDOW_S / 60:.0f} minutes"
            )
            return
        manifest = node.membership.facts.manifest
        traffic = transport.traffic
        upload = await measure_bytes_per_s(stream, "upload")
        yield _speed_finding("upload", upload, manifest=manifest, limit=traffic.upload.bytes_per_s)
        download = await measure_bytes_per_s(stream, "download")
        yield _speed_finding("download", download, manifest=manifest, limit=traffic.download.bytes_per_s)


def _reach_finding(reply: CheckupReply) -> Finding:
    if reply.reach == "direct":
        return Finding("reachable", "ok", "directly, from the bootstrap node")
    if reply.reach == "hole":
        return Finding("reachable", "ok", "no port is open, but hole punching works with the bootstrap node")
    if reply.reach == "unknown":
        text = "through a relay of the run; open ports cannot be tested through it, and it may limit the speeds below"
        return Finding("reachable", "ok", text)
    if reply.reach == "relay":
        text = "not directly; you can take part, but peers need hole punching, or else a relay, which is slower"
        return Finding("reachable", "warning", text, _FORWARD)
    return Finding("reachable", "failure", "neither directly nor through the relay", _FORWARD)


def reported_reach(folder: Path) -> Finding:
    """The finding `reachable` from the latest event `reach` of the bootstrap node that runs in this folder."""
    for name in (RunFile.EVENTS, "events.old"):
        with contextlib.suppress(OSError, ValueError):
            if lines := [line for line in (folder / name).read_text().splitlines() if '"event": "reach"' in line]:
                event = NodeEvent.from_json_line(lines[-1])
                text, _, remedies = event.text.partition(f" {REMEDIES} ")
                return Finding("reachable", "warning" if remedies else "ok", text, remedies)
    text = "the log of the bootstrap node does not say whether friends can reach it"
    return Finding("reachable", "warning", text, "try again in a minute, or ask a friend to run `llm-node doctor LINK`")


def _speed_finding(direction: Direction, bytes_per_s: float, *, manifest: Manifest, limit: float) -> Finding:
    """`limit` is the owner's, in bytes per second. The check `limits` says whether it is too low."""
    needed = run_needs(manifest).bytes_per_s
    needs = f"the run needs at least {_mbit(needed)}"
    if bytes_per_s >= _NEAR_LIMIT * limit:
        return Finding(direction, "ok", f"reaches your limit of {_mbit(limit)}; {needs}")
    text = f"{_mbit(bytes_per_s)}; {needs}"
    if bytes_per_s >= needed:
        return Finding(direction, "ok", text)
    remedy = "stop other transfers, or ask the organiser to lower sync.uplink_mbit; that node's connection may be the slow one"
    return Finding(direction, "failure", text, remedy)


def _mbit(bytes_per_s: float) -> str:
    return rate(WIRE_OVERHEAD * bytes_per_s)
