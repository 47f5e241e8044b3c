"""The weights with which the bootstrap node audits public peers (node/audits/).

It uses the newest checkpoint that it has checked. While no peer is verified, that may be one which is not approved.
"""

import math

from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from bootstrap.checkpoints.approval import Approval
from bootstrap.checkpoints.machine_use import SHARED_TIME_FRACTION, MachineUse
from bootstrap.checkpoints.model_check import full_model
from model.architectures.transformer import trained_parameters
from model.training.flat_parameters import writable_span
from model.training.initial_model import model_shapes
from node.audits.auditor import AuditWeights
from node.audits.proof import AuditModel, audited_span
from node.computing.device_choice import Inference
from node.swarm.swarm_node import SwarmNode
from protocol.errors import CheckpointError
from protocol.run.sizes import exchange_plan


def checkpoint_weights(node: SwarmNode, approval: Approval, *, machine: MachineUse) -> AuditWeights:
    """Only the audited weights are in memory, and only during an audit."""
    source = _AuditWeightSource(node, approval, machine)

    def time_fraction() -> float:
        return SHARED_TIME_FRACTION if machine.is_shared() else DEFAULT_CONFIG.defence.audit.bootstrap_time_fraction

    return AuditWeights(loss=source.audit_loss, model=source.audit_model, time_fraction=time_fraction)


class _AuditWeightSource:
    def __init__(self, node: SwarmNode, approval: Approval, machine: MachineUse) -> None:
        self._machine = machine
        self._node = node
        self._approval = approval
        self._manifest = node.facts.manifest

    def audit_loss(self) -> float | None:
        """Weights from the first half of the training so far count as outdated."""
        facts = self._node.facts
        checked = self._approval.newest_checked
        if checked is None or facts.has_ended:
            return None
        is_recent = 2 * facts.times.elapsed_s(checked.round) >= self._node.run_time().elapsed_s
        return checked.loss if is_recent else math.inf

    def audit_model(self) -> AuditModel:
        """Raises CheckpointError if the checkpoint has been replaced meanwhile."""
        if (checked := self._approval.newest_checked) is None:
            raise CheckpointError("the checkpoint was rolled back")
        model = full_model(self._manifest, self._node.store, checked.parts)
        shapes = {name: weight.shape for name, weight in trained_parameters(model_shapes(self._manifest, None)).items()}
        for name in shapes:  # the span counts only trained parameters
            model.get_parameter(name).requires_grad_()
        span = audited_span(
            shapes, num_slices=exchange_plan(self._manifest).num_slices, config=DEFAULT_CONFIG.defence.audit
        )
        audited = writable_span(model, span)
        model.requires_grad_(requires_grad=False)  # only frozen layers are streamed
        inference = Inference(self._manifest, model, self._machine.device(), needs_fp32=True)

        def loss_with(sequences: Tensor, values: Tensor) -> float:
            audited.copy_(values)
            return inference.run(lambda copy: float(copy.loss(sequences)), num_tokens=sequences.numel())

        return AuditModel(weights=audited.clone().float(), loss_with=loss_with)
