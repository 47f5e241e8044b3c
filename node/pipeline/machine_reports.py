"""What a machine tells its owner: missing stages, its own stages, its upload, and a summary at the end."""

from dataclasses import replace

from node.peer.summary import Summary
from node.pipeline.advice import upload_text
from node.pipeline.controller import ControllerState
from node.pipeline.forecast import PipelineForecast
from node.swarm.missing_stages import held_stages_text, missing_stages_text
from node.swarm.swarm_node import SwarmNode
from protocol.run.records import StageRecord
from protocol.run.stages import missing_stages


class MachineReports:
    """`name` is the machine's name in the placement."""

    def __init__(self, node: SwarmNode, *, name: str) -> None:
        self._node = node
        self._manifest = node.facts.manifest
        self._name = name
        self._reported: dict[str, str] = {}

    def report_changes(self, state: ControllerState, *, held: list[int], placed: set[int], flops: float) -> None:
        """The machine runs the stages `held`, and should run those in `placed`."""
        stages = self._manifest.stages
        records = self._node.directory.neighbourhood.values()
        if any(isinstance(record, StageRecord) and record.result for record in records):
            return
        missing = missing_stages(records, stages)
        if self._is_news(text := missing_stages_text(records, stages), about="missing"):
            self._node.events.info("stages_missing", text, stages=missing)
        if held:
            text = f"This machine holds {held_stages_text(self._manifest, held)}"
        elif not missing and self._name in state.placement.stages and not placed:
            text = "This machine holds no stage for now. It keeps backups, and takes over if another machine leaves"
        else:
            return
        if self._is_news(text, about="own"):
            self._node.events.info("stages", text, stages=held)
        if held and set(held) == placed:
            self._report_upload(held, state, flops)

    def _report_upload(self, held: list[int], state: ControllerState, flops: float) -> None:
        manifest = self._manifest
        num_machines = len(state.placement.stages)
        num_replicas = len(state.holders(held[0]))
        if num_machines > 1 and self._is_news(f"{held} {num_replicas}", about="upload"):
            forecast = PipelineForecast(manifest, num_machines, flops, manifest.sync.uplink_bytes_per_s)
            upload = forecast.upload(held, num_replicas=num_replicas)
            text = f"This machine will send about {upload_text(manifest, upload)}"
            text += "; replicas take turns with backups, so that figure is a mean" * (num_replicas > 1)
            self._node.events.info(
                "upload_forecast", text, backup_interval_s=manifest.sync.snapshot_interval_s, **upload._asdict()
            )

    def _is_news(self, text: str, *, about: str) -> bool:
        is_new = text not in ("", self._reported.get(about))
        self._reported[about] = text
        return is_new

    def summary(self, own: Summary, *, present: list[Summary], by_stage: list[tuple[int, Summary]]) -> Summary:
        """Combine the summaries of the machine and of its present stage peers. `by_stage` also has the earlier ones."""
        parts = [part for _, part in by_stage]
        is_finished = all(part.finished for part in present)
        # The stages of a machine train on the same tokens, so only the one with the most counts.
        groups = ([part for number, part in by_stage if number == stage] for stage in self._manifest.stages)
        longest = max(groups, key=lambda some: sum(part.tokens for part in some))
        return replace(
            present[0],
            initial_loss=None,  # stages measure only a few micro-batches, with rounded activations
            rounds=sum(part.rounds for part in longest),
            tokens=sum(part.tokens for part in longest),
            exchanges_ok=sum(part.exchanges_ok for part in parts),
            exchanges_failed=sum(part.exchanges_failed for part in parts),
            finished=is_finished,
            agreed=present[0].agreed and all(part.agreed for part in present),
            is_approved=all(part.is_approved for part in present),
            hand_over_problem=own.hand_over_problem,
            has_failed_to_save=any(part.has_failed_to_save for part in present),
            is_stopped=own.is_stopped,
            is_replaced=own.is_replaced,
            is_out_of_quota=own.is_out_of_quota,
            has_missed_end=own.has_missed_end and not is_finished,
        )
