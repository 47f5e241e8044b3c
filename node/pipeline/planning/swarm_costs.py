"""Turns a live swarm into the input of the cost model: its `Costs`, and a first `Plan` for a given placement."""

import itertools
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.pipeline.passes.codec import ActivationCodec
from node.pipeline.planning.problem import Costs, Plan
from node.pipeline.planning.simulate import Numbers, Simulator
from protocol.run.manifest import Manifest, PathPattern
from protocol.run.records import MachineRecord, StageRecord, tail_of
from protocol.run.stages import MIN_PASS_S

BACKWARD_MULTIPLIER = 2.0
"""A backward pass has this many times the operations of a forward pass, without activation checkpointing."""
PASSES = 1.0 + BACKWARD_MULTIPLIER
MIN_SKIPPING_SPEEDUP = 1.5
"""Skipping around slow machines must shorten an iteration by this factor. The run then needs about 1.4 times the steps for the
same loss (tests/benchmarks/skipping.py)."""
SUSTAINED_FRACTION = 0.7
"""In a measurement, payloads reach this fraction of a link's probed speed. A probe is the best of several short bursts on an idle
link, whereas a pipeline keeps both directions busy."""
MIN_MICROBATCHES = 24
"""Iterations are simulated until their paths repeat, or until they have this many micro-batches together."""


def _forward_flops(manifest: Manifest) -> tuple[list[float], float]:
    """The operations of one micro-batch in the forward pass of each stage, and in the head with its backward pass."""
    model = manifest.decoder
    per_weight = FLOPS_PER_WEIGHT * manifest.pipeline.microbatch_sequences * manifest.sequence_tokens
    weights = [len(layers) * model.layer_parameters for layers in model.stage_layers(manifest.pipeline.stages)]
    return [per_weight * max(count, 1) / PASSES for count in weights], per_weight * model.vocab_size * model.hidden_size


def measured_flops(peers: Iterable[StageRecord], manifest: Manifest) -> float:
    """The operations per second in the latest passes of one machine's stage peers; 0 if none is measured."""
    forward, loss = _forward_flops(manifest)
    passes = []
    for peer in peers:
        own = forward[peer.stage]
        passes += [(own, peer.forward_s), (BACKWARD_MULTIPLIER * own, peer.backward_s), (loss, peer.loss_s)]
    return sum(flops for flops, seconds in passes if seconds) / max(sum(seconds for _, seconds in passes), MIN_PASS_S)


def swarm_costs(records: Iterable[MachineRecord], manifest: Manifest, flops: Mapping[str, float]) -> Costs:
    """The costs with the links in the machines' records. `flops` has the speed of each node, by its `IdTail`.

    Missing measurements are replaced by medians. Without any, the links have the speed that the run assumes.
    """
    nodes = {machine: node for node, machine in enumerate(flops)}
    latency_s, rates = np.zeros((2, len(nodes), len(nodes)))
    for record in records:
        for note in record.links:
            if tail_of(record.peer) in nodes and note.peer in nodes and note.bytes_per_s >= 1.0:
                link = nodes[tail_of(record.peer)], nodes[note.peer]
                latency_s[link] = note.latency_s
                rates[link] = SUSTAINED_FRACTION * note.bytes_per_s
    up = _fill_zeros(rates.max(axis=1), manifest.sync.uplink_bytes_per_s)
    np.fill_diagonal(rates, 0.0)
    np.fill_diagonal(latency_s, 0.0)
    # A downlink is measurable only if some sender is clearly faster. Otherwise it counts as at least as fast as the uplink.
    received = rates.max(axis=0)
    is_shown = (up[:, None] * (rates > 0.0)).max(axis=0) > 1.5 * received
    down = np.where(is_shown, received, np.maximum(received, up))
    rates = np.where(rates > 0.0, rates, np.minimum.outer(up, down))
    speeds = _fill_zeros(np.array([*flops.values()]), max(_forward_flops(manifest)[0]))
    return _costs(manifest, speeds, latency_s=_fill_zeros(latency_s, 0.0), rates=rates, up=up, down=down)


def _fill_zeros(values: Numbers, otherwise: float) -> Numbers:
    """Replace zeros by the median of the other values, or by `otherwise` if there are none."""
    known = values[values > 0.0]
    return np.where(values > 0.0, values, np.median(known) if known.size else otherwise)


def _costs(
    manifest: Manifest, flops: Numbers, *, latency_s: Numbers | float, rates: Numbers, up: Numbers, down: Numbers
) -> Costs:
    """`rates` [nodes, nodes], `up` and `down` [nodes] are in bytes per second."""
    spec = manifest.pipeline
    forward, loss = _forward_flops(manifest)
    unit = max(*forward, loss)
    payload_bytes = ActivationCodec.of_run(manifest).mean_bytes
    return Costs(
        num_nodes=len(flops),
        stage_work=tuple(stage_flops / unit for stage_flops in forward),
        slots_per_node=(spec.slots,) * len(flops),
        microbatches_per_node=spec.microbatches,
        forward_s=(unit / flops).tolist(),
        backward_multiplier=BACKWARD_MULTIPLIER,
        loss_multiplier=loss / unit,
        link_s=((latency_s + payload_bytes / rates) * (1.0 - np.eye(len(flops)))).tolist(),
        uplink_s=(payload_bytes / up).tolist(),
        downlink_s=(payload_bytes / down).tolist(),
        connection_s=(payload_bytes / rates).tolist(),
    )


def expected_iteration_s(
    manifest: Manifest, held: Sequence[Collection[int]], *, flops: float, bytes_per_s: float, latency_s: float = 0.0
) -> float:
    """Seconds per iteration, without the inner step, if equal machines with uplinks of `bytes_per_s` hold these stages."""
    up = np.full(len(held), bytes_per_s)
    speeds = np.full(len(held), flops)
    costs = _costs(manifest, speeds, latency_s=latency_s, rates=np.minimum.outer(up, up), up=up, down=np.inf * up)
    return Simulator(costs).iteration_s(route(costs, held, pattern=manifest.pipeline.patterns[0]))


def total_work(costs: Costs, stage: int) -> float:
    """All passes of one micro-batch in a stage, as a multiple of `forward_s`."""
    return PASSES * costs.stage_work[stage] + (0.0 if stage else costs.loss_multiplier)


def transfers_s(costs: Costs, node: int) -> float:
    """How long a visit occupies a node's connection: it receives and sends activations, and later their gradient."""
    return 2 * max(costs.uplink_s[node], costs.downlink_s[node])


class Routing(NamedTuple):
    """A pattern, its plans for some successive iterations, and their mean time (× MIN_SKIPPING_SPEEDUP if it is optional)."""

    pattern: PathPattern
    plans: list[Plan]
    iteration_s: float


def choose_routing(simulator: Simulator, held: Sequence[Collection[int]], patterns: Sequence[PathPattern]) -> Routing:
    """The best of `PipelineSpec.patterns` for nodes that hold these stages."""
    num_microbatches = simulator.costs.microbatches_per_node
    found = []
    for pattern in patterns:
        period = len(pattern) // math.gcd(len(pattern), num_microbatches)
        iterations = range(min(period, math.ceil(MIN_MICROBATCHES / num_microbatches)))
        plans = [route(simulator.costs, held, pattern=pattern, iteration=iteration) for iteration in iterations]
        surcharge = 1.0 if pattern is patterns[0] else MIN_SKIPPING_SPEEDUP
        found.append(Routing(pattern, plans, surcharge * sum(map(simulator.iteration_s, plans)) / len(plans)))
    return min(found, key=lambda routing: routing.iteration_s)


def route(costs: Costs, held: Sequence[Collection[int]], *, pattern: PathPattern, iteration: int = 0) -> Plan:
    """A plan for nodes that hold these stages. Each micro-batch visits the replicas that are expected to be done first.

    A slow peer of stage 0 starts only as many micro-batches as it can finish while the slowest stage is busy.
    """
    stages, hosts = zip(*sorted((stage, node) for node, own in enumerate(held) for stage in own), strict=True)
    partition = tuple(tuple(peers) for _, peers in itertools.groupby(range(len(hosts)), key=stages.__getitem__))
    work = [sum(total_work(costs, stage) for stage in own) for own in held]
    busy_s = [max(costs.forward_s[node] * work[node], transfers_s(costs, node)) for node in hosts]
    limit = costs.microbatches_per_node
    slowest_s = limit * len(partition[0]) / min(sum(1.0 / busy_s[peer] for peer in peers) for peers in partition)
    starts = [(turn, p) for p in partition[0] for turn in range(limit) if (turn + 1) * busy_s[p] <= 1.1 * slowest_s]
    done_s = [*busy_s]
    paths = []
    # One peer's micro-batches have consecutive numbers, so that it uses all paths of the pattern.
    for (_, peer), number in sorted(zip(starts, itertools.count(iteration * len(starts)))):
        path = [peer]
        for stage in pattern[number % len(pattern)][1:]:
            chosen, *others = partition[stage]
            if others:
                link_s = costs.link_s[hosts[path[-1]]]
                _, chosen = min([(done_s[other] + 2 * link_s[hosts[other]], other) for other in partition[stage]])
                done_s[chosen] += busy_s[chosen]
            path.append(chosen)
        paths.append(tuple(path))
    return Plan(partition, tuple(paths), hosts)
