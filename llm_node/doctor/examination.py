"""The checks in their order. Those that depend on a failed one are left out.

The test node has a temporary key and folder. It does not enter the DHT, so the run never lists it, and the home's own peer can
keep running.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from bootstrap.creation.new_run import planned_run
from llm_node.doctor.connection import check_connection, reported_reach
from llm_node.doctor.finding import Finding
from llm_node.doctor.installation import check_extras, check_kernels
from llm_node.doctor.machine import (
    USUAL_PRESET,
    check_devices,
    check_disk,
    check_home,
    check_limits,
    check_memory,
    check_wsl,
)
from llm_node.doctor.run_access import RunNode, check_clock, check_invitation, check_run
from llm_node.doctor.supervisor import CheckRequest
from node.limits.monitor import LimitsMonitor
from node.peer.find_run import JoinRequest
from node.peer.options import PeerOptions
from node.storage.home import Home
from protocol.errors import UserError
from protocol.helpers.install_hints import repair_remedy
from protocol.identity import Identity, is_identity_held
from protocol.libp2p.addresses import check_port_is_free, on_all_interfaces
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink


async def examine(request: CheckRequest) -> AsyncIterator[Finding]:
    """Run all checks but that of the packages."""
    home = Home(Path(request.home))
    scratch = Home(Path(request.scratch))
    visitor = Identity.load_or_create(scratch.identity)
    link = InvitationLink.decode(request.link) if request.link else None
    notice: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    async with contextlib.AsyncExitStack() as stack:
        # First, because p2pd needs some seconds to let the router open its port.
        finding, transport = await _start_node(stack, visitor, request, home=home, link=link, report=notice.set_result)
        yield finding
        for check in (check_kernels, check_extras):
            yield check()
        devices: list[str] = []
        for finding in check_devices(devices):
            yield finding
        for finding in check_wsl(home):
            yield finding
        finding, identity = check_home(home)
        yield finding
        join_request = JoinRequest(home, tuple(request.addresses), link, PeerOptions())
        member = identity or visitor
        node = None
        if not join_request.given and join_request.folder is None:
            yield Finding("run", "ok", "none joined yet; give an invitation link to test the network too")
        elif transport is not None:
            _present(transport, join_request, visitor=visitor, member=member)
            search = asyncio.create_task(check_run(transport, join_request, member=member.peer_id))
            stack.callback(search.cancel)
            awaited: list[asyncio.Future[Any]] = [search, notice]
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if notice.done():
                yield Finding("relays", "ok", notice.result())
            finding, node = await search
            yield finding
        known = node.membership.facts if node else join_request.remembered
        manifest = known.manifest if known else None
        sized = manifest or planned_run(USUAL_PRESET)
        if sized.kind != "custom":  # only the script knows what its model needs
            yield check_memory(sized, devices=devices, is_peer_running=is_identity_held(home.identity))
        yield check_disk(sized, home=home, folder=join_request.folder)
        finding, monitor = await check_limits(home, manifest)
        yield finding
        if transport is not None and node is not None:
            async for finding in _with_node(transport, node, join_request, member, monitor, port=request.port):
                yield finding


def _present(transport: Libp2pTransport, join_request: JoinRequest, *, visitor: Identity, member: Identity) -> None:
    """Prefer a certificate of the test node's own key, because relays accept no other. Only a link can give one."""
    shown = member if join_request.link is None else visitor
    Gate(transport).present(shown, next(iter(join_request.certificates(shown.peer_id)), None))


async def _start_node(
    stack: contextlib.AsyncExitStack,
    identity: Identity,
    request: CheckRequest,
    *,
    home: Home,
    link: InvitationLink | None,
    report: Callable[[str], None],
) -> tuple[Finding, Libp2pTransport | None]:
    listen = on_all_interfaces(request.port)
    try:
        for address in listen:
            check_port_is_free(address)
    except UserError:  # the home's peer may be listening there, and then it answers the dial-back
        listen = on_all_interfaces(0)
    config = DaemonConfig(
        listen=listen,
        port_mapping=request.port_mapping,
        public_relays=request.public_relays,
        link_relays=link.relays if link else (),
        public_nodes_file=home.public_nodes,
    )
    transport = Libp2pTransport(identity=identity, config=config, validator=None, report=report)
    Gate(transport)  # refuses all peers
    try:
        await stack.enter_async_context(transport)
    except (UserError, OSError) as error:
        return Finding("p2pd", "failure", str(error).partition("; ")[0], repair_remedy()), None
    return Finding("p2pd", "ok", "the program for connections starts"), transport


async def _with_node(
    transport: Libp2pTransport,
    node: RunNode,
    join_request: JoinRequest,
    member: Identity,
    monitor: LimitsMonitor | None,
    *,
    port: int,
) -> AsyncIterator[Finding]:
    """The checks that need a node of the run."""
    yield check_clock(await transport.dht.clock_difference_s(node.peer))
    finding, certificate = check_invitation(node, join_request, member)
    yield finding
    if finding.level == "failure" or not node.is_bootstrap_node:
        return
    if node.peer == member.peer_id and join_request.folder is not None and is_identity_held(join_request.home.identity):
        yield reported_reach(join_request.folder)
        return
    if monitor is not None:
        monitor.watch(transport.traffic)  # applies the owner's rates
    own_ports = [int(address.split("/")[4]) for address in await transport.addresses()]
    ports = [port] if port else list(dict.fromkeys(own_ports))
    Gate(transport).present(member, certificate)  # in an open run, it is known only now
    has_quota = monitor is None or not monitor.is_out_of_quota
    for finding in await check_connection(transport, node, ports=ports, measures_speed=has_quota):
        yield finding
