"""How the peers of a split model spend their time: one iteration in the planner's simulation.

The pipeline has one peer per stage. All peers and stages are equal. Only uplinks delay the payloads.
"""

from dataclasses import dataclass

import numpy as np

from node.learners.pipeline.codec import ActivationCodec
from node.learners.pipeline.planning.live_problem import BACKWARD_MULTIPLIER
from node.learners.pipeline.planning.problem import Case
from node.learners.pipeline.planning.simulate import Simulator
from protocol.run.manifest import Manifest

_FORWARD_SHARE = 1 / 3
"""Of the operations of a model that is not split. A stage computes its forward pass twice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StageTime:
    """The times of a peer that holds one stage.

    Attributes:
        computing_s, sending_s: what one micro-batch takes a peer, forward and backward.
        sent_bytes: its activations and their gradient.
        computing_share: the share of the time in which a peer computes, as a mean over the stages.
    """

    computing_s: float
    sending_s: float
    sent_bytes: float
    computing_share: float


def stage_time(manifest: Manifest, *, token_s: float, uplink_bytes_per_s: float) -> StageTime:
    """Simulate an iteration.

    Args:
        token_s: the time in which one peer would train the full model on one token.
        uplink_bytes_per_s: the part of the uplink that payloads get.
    """
    spec = manifest.pipeline
    num_tokens = spec.microbatch_sequences * manifest.inner.sequence_tokens
    payload_bytes = ActivationCodec.of_run(manifest).mean_bytes
    forward_s = _FORWARD_SHARE * num_tokens * token_s / spec.stages
    transmit_s = payload_bytes / uplink_bytes_per_s
    case = Case(
        num_nodes=spec.stages,
        stage_sizes=(1,) * spec.stages,
        path_length=spec.path_length,
        slots_per_node=(spec.slots,),
        forward_s=(forward_s,) * spec.stages,
        backward_multiplier=BACKWARD_MULTIPLIER,
        loss_multiplier=0.0,
        link_s=((transmit_s,) * spec.stages,) * spec.stages,
        uplink_s=(transmit_s,),
        downlink_s=(0.0,),
    )
    # The stages are equal, so it hardly matters which ones are skipped.
    paths = np.tile(np.arange(spec.path_length, dtype=np.int32), (spec.microbatches, 1))
    iteration_s = Simulator(case).run(paths, ends=np.empty(len(paths)))
    computing_s = (1.0 + BACKWARD_MULTIPLIER) * forward_s
    return StageTime(
        computing_s=computing_s,
        sending_s=2 * transmit_s,
        sent_bytes=2 * payload_bytes,
        computing_share=paths.size * computing_s / (spec.stages * iteration_s),
    )
