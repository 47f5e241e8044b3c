"""A volunteer that waits for its audit sees for how long."""

import asyncio
from pathlib import Path
from unittest.mock import patch

from node.peer.owner_view import OwnStanding
from protocol.discovery.directory import Directory
from protocol.run.records import AuditorNote
from tests.node.audits.scenes import audit_scene
from tests.node.runs import Run
from tests.protocol.samples import virtual


@virtual
async def test_the_wait_counts_down_despite_later_arrivals_and_is_corrected_if_it_was_too_short(
    run: Run, tmp_path: Path
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        standing = OwnStanding(scene.volunteer)
        lines: list[str] = []
        scene.events.listen(lambda event: lines.append(event.text))
        scene.publish(start=0, end=100)

        async def wait_text(*, after_s: float, num_waiting: int) -> str:
            await asyncio.sleep(after_s)
            scene.trusted.node.announce_audits(AuditorNote(num_waiting=num_waiting, audit_s=30.0, min_audit_s=3.0))
            with patch.object(Directory, "peers", {"auditor": scene.trusted.announcement.record([])}):
                await standing.poll()
            return standing.wait_text

        assert await wait_text(after_s=0.0, num_waiting=19) == "its audit should be done in about 10 min"
        assert "about 6 min" in await wait_text(after_s=240.0, num_waiting=100)
        assert "about a minute" in await wait_text(after_s=300.0, num_waiting=100)
        assert "about 20 min" in await wait_text(after_s=120.0, num_waiting=39)
        assert standing.text.endswith("Its audit should be done in about 20 min.")
        await standing.poll()
        await standing.poll()
    for line, words in zip(lines, ("10 min", "20 min", "no trusted node is auditing"), strict=True):
        assert words in line
