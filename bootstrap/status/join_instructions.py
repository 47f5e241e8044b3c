"""Tells visitors of the status page how to join an open run, and what their machine needs.

The link has the open invitation, which every node gives to strangers anyway. No other link is ever shown.
"""

import contextlib

from bootstrap.controls import Controls
from model.training.memory_estimate import MEMORY_MARGIN, PROGRAM_BYTES
from model.training.memory_messages import min_bytes_on_any_cpu
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.data.traffic_estimate import max_run_s, max_traffic
from node.status.document import JoinInstructions
from node.status.status_node import StatusNode
from protocol.deadlines import DAY_S
from protocol.errors import UserError

_CUSTOM_BYTES = 22
"""Bytes per value of a custom model that its peer needs, besides the script's own memory."""


class JoinInstructionsKeeper:
    """Keeps the instructions up to date, because the addresses in the link change. An open run is never split into stages."""

    def __init__(self, node: StatusNode, controls: Controls) -> None:
        self._node = node
        self._controls = controls
        manifest = controls.manifest
        if manifest.kind == "custom":
            self._memory_bytes = PROGRAM_BYTES + MEMORY_MARGIN * _CUSTOM_BYTES * manifest.num_trained
        else:
            self._memory_bytes = min_bytes_on_any_cpu(manifest)

    async def poll(self) -> None:
        """Put the current instructions into the status document."""
        manifest = self._controls.manifest
        control = self._node.facts.control
        ticket = control.open_ticket
        if ticket is None:
            return
        run_s = max_run_s(manifest, control)
        with contextlib.suppress(UserError):  # no address is stored yet
            self._node.join_instructions = JoinInstructions(
                link=self._controls.link(ticket),
                memory_bytes=round(self._memory_bytes),
                disk_bytes=round(max_disk_bytes(manifest)),
                download_bytes=round(first_download_bytes(manifest)),
                daily_bytes=round(max_traffic(manifest, control).total_bytes),
                run_s=float(run_s) if run_s < DAY_S else None,
            )
