"""The bootstrap node prepares the rest of a large dataset (creation/large_data.py), and adds each part to the data plan.

The plan says how much is prepared, so a restarted node goes on with the next part.
"""

import asyncio
import logging
import math
import shlex
import threading
from pathlib import Path

from pydantic import ValidationError

from bootstrap.amendments.data_change import with_plan
from bootstrap.amendments.length_change import reached_by, total_length, with_length
from bootstrap.controls import WITHHELD_TEXT, Controls
from bootstrap.creation.large_data import PartsJob
from bootstrap.creation.run_data import RunData
from bootstrap.creation.run_length import RunLength
from node.data.data_blobs import current_plan
from node.storage.layout import job_file
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import RETRY_RARELY_S
from protocol.errors import UserError
from protocol.run.amendments import TokenWorth
from protocol.run.control import Control
from protocol.run.data_plan import DataPart, DataPlan
from protocol.run.invitations import is_organisers_peer
from protocol.run.work_units import num_epochs

logger = logging.getLogger(__name__)


class LaterParts:
    """Prepares one part after the other.

    Args:
        private: see `Home.private_folder`.
    """

    def __init__(self, node: SwarmNode, controls: Controls, *, private: Path) -> None:
        self._node = node
        self._controls = controls
        self._manifest = controls.manifest
        self._private = private
        self._is_done = False
        self._stopped = threading.Event()

    async def poll(self) -> None:
        """Add the next part, if one is missing."""
        if self._is_done or self._node.facts.has_ended:
            return
        try:
            plan = current_plan(self._manifest, self._controls.file.read(), self._node.store)
            self._is_done = plan.prepared_fraction == 1.0
            if not self._is_done:
                job = self._read_job(plan)
                part, fraction, has_secrets = await asyncio.to_thread(
                    self._prepare, job, plan.prepared_fraction or job.first_fraction
                )
                if has_secrets:
                    await self._withhold_or_wait()
                self._publish(plan, part, fraction=fraction, epochs=job.epochs)
        except asyncio.CancelledError:
            self._stopped.set()
            raise
        except UserError as error:
            logger.warning("the rest of the data cannot be prepared now, so the peers may have to wait: %s", error)
            await asyncio.sleep(RETRY_RARELY_S)

    async def _withhold_or_wait(self) -> None:
        """Return when a part with possible secrets can reach no other machine against the organiser's will."""
        node = self._node
        facts = node.facts
        if facts.control.shares_secrets or facts.control.withholds_data(self._manifest):
            return
        if self._has_had_members():
            node.events.warn(
                "notice",
                "The next part of the data has possible secrets, so the peers do not get it. If all members may read "
                "them, run `llm-node amend --share-secrets`",
            )
            await facts.changes.until(lambda: facts.control.shares_secrets)
            return
        with self._controls.file.locked() as control:
            self._controls.check_may_sign(control)
            self._controls.file.sign(control.model_copy(update={"has_later_secrets": True}), node.resources.identity)
        node.control_gossip.read_file()
        node.events.warn("notice", WITHHELD_TEXT)

    def _has_had_members(self) -> bool:
        """Whether another machine has joined. If this misses one, withholding locks that machine out, so nothing leaks."""
        records = [*self._node.directory.all_records.values(), *(seen.record for seen in self._controls.seen_peers())]
        return any(record.certificate and not is_organisers_peer(record.certificate) for record in records)

    def _read_job(self, plan: DataPlan) -> PartsJob:
        path = job_file(self._private, self._manifest)
        try:
            return PartsJob.model_validate_json(path.read_bytes())
        except OSError, ValidationError:
            weight = shlex.quote(f"{plan.datasets[0].name}:1")
            raise UserError(
                f"{path} is missing or damaged; repeat the `llm-node init` of this run with another file name, or go on "
                f"without the rest: `llm-node amend --data {weight} --run {self._manifest.run_id[:12]}`"
            ) from None

    def _prepare(self, job: PartsJob, begin: float) -> tuple[DataPart | None, float, bool]:
        """The part that begins at this fraction of the data, the fraction at which it ends, and whether it has possible
        secrets."""

        def stop_if_asked(*_: object) -> None:
            if self._stopped.is_set():
                raise asyncio.CancelledError

        data = RunData(
            job.sources,
            reading=job.reading.for_run(self._manifest),
            max_chars=job.max_chars,
            heldout_tokens=0,
            run_tokens=None,
            progress=stop_if_asked,
        )
        end = job.next_fraction(begin)
        data.select_part(job.extents, begin, end)
        part = data.store_more(self._manifest, self._node.store, private=self._private)
        return part, 1.0 if data.has_reached_end else end, data.has_possible_secrets

    def _publish(self, plan: DataPlan, part: DataPart | None, *, fraction: float, epochs: float | None) -> None:
        node = self._node
        dataset = plan.datasets[0].model_copy(update={"parts": [*plan.parts, *filter(None, [part])]})
        changed = DataPlan(datasets=[dataset], prepared_fraction=fraction)
        with self._controls.file.locked() as control:
            self._controls.check_may_sign(control)
            if current_plan(self._manifest, control, node.store) != plan:  # the organiser has given up the rest
                return
            control = with_plan(control, changed, manifest=self._manifest, store=node.store)
            if fraction == 1.0 and epochs:
                control = self._with_exact_length(control, epochs)
            self._controls.file.sign(control, node.resources.identity)
        node.control_gossip.read_file()
        percent = int(100 * fraction)
        text = f"Prepared {percent} % of the data: {dataset.num_tokens:,} tokens"
        node.events.info("part_prepared", text, percent=percent, tokens=dataset.num_tokens)

    def _with_exact_length(self, control: Control, epochs: float) -> Control:
        """The manifest's length was computed from an estimate. A length that was amended since then stays."""
        manifest = self._manifest
        is_edited = not math.isclose(num_epochs(manifest) or 0.0, epochs, rel_tol=1e-3)
        if is_edited or control.length_changes or control.last_round or control.data_end_round:
            return control
        length = total_length(RunLength(epochs=epochs), manifest=manifest, control=control)
        reached = reached_by(manifest, control, self._node.directory.all_records.values())
        worth = None
        if control.has_automatic_length(manifest):
            worth = TokenWorth(used_tokens=0.0, missing_tokens=length.total_tokens)
        return with_length(control, length, manifest=manifest, reached=reached, worth=worth)
