"""Clusters of real processes on the CPU, with the test's process as rank 0."""

import contextlib
import os
from collections.abc import Iterator
from typing import Any
from unittest import mock

import torch

from model.data.shards import decode_tokens
from model.training.recipe import Recipe
from node.learners.cluster.cluster_learner import ClusterLearner
from node.learners.cluster.commands import Cluster
from node.learners.cluster.local import LocalCluster
from node.learners.device_learner import DeviceLearner
from node.learners.whole_learner import WholeLearner
from protocol.identity import BlobId
from tests.node.learners.learners import batches_of, step
from tests.node.runs import Run


@contextlib.contextmanager
def cluster_of(num_ranks: int) -> Iterator[Cluster]:
    with mock.patch.dict(os.environ), contextlib.closing(LocalCluster(range(num_ranks))) as cluster:
        yield cluster


def learner_on(cluster: Cluster | None, run: Run, **recipe: Any) -> WholeLearner:
    """A trainer; in a single process if `cluster` is None."""
    manifest, store = run[0].manifest, run[1]
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    given: dict[str, Any] = {"heldout": heldout, "store": store, "recipe": Recipe(**recipe)}
    return DeviceLearner(manifest, **given) if cluster is None else ClusterLearner(manifest, cluster=cluster, **given)


def train(learner: WholeLearner, run: Run, seeds: range) -> list[float]:
    """Take one step for each seed; returns the losses."""
    return [step(learner, batches_of(run[0].manifest, run[1], seed=seed)).loss for seed in seeds]


def assert_same_state(found: WholeLearner, expected: WholeLearner) -> None:
    """Weights, optimizer state and averaging state agree to 1e-5."""
    torch.testing.assert_close(found.state.checkpoint()[0], expected.state.checkpoint()[0], atol=1e-5, rtol=0)
