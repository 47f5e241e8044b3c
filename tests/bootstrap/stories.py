"""Helpers for tests in which an organiser controls complete peers in virtual time."""

import asyncio
import contextlib
import json
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import torch

from bootstrap.amendments.amending import AmendOptions
from bootstrap.data.more_data import prepare_more
from llm_node.results.trained_model import load_trained
from model.data.reading.options import DEFAULT_READING
from node.checkpoints.approved import KeptCheckpoint, read_approved
from node.storage.home import Home
from protocol.errors import UserError, first_leaf
from protocol.identity import Identity, PeerId
from protocol.run.invitations import Ticket
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ticket

ROUND_S = 6.0
STEP_S = 3.0
LIMIT_S = 600.0


def swarm_of(run: Run, folder: Path, *, total_rounds: int = 0, **settings: Any) -> VirtualSwarm:
    """A swarm whose rounds last two heartbeats. By default its run has no end."""
    settings.setdefault("sync__round_s", ROUND_S)
    return VirtualSwarm(changed(run, sync__total_rounds=total_rounds, **settings), folder)


def is_verified(swarm: VirtualSwarm, name: str) -> bool:
    """Whether a public peer knows that a trusted node has verified it."""
    return name in swarm.peers and swarm.peers[name].node.reputations.is_verified(key_of(name).peer_id)


@contextlib.asynccontextmanager
async def story() -> AsyncIterator[asyncio.TaskGroup]:
    """A task group for the peers, with a limit in virtual time."""
    async with asyncio.timeout(LIMIT_S), asyncio.TaskGroup() as tasks:
        yield tasks


def key_of(name: str) -> Identity:
    """The key that `VirtualSwarm.live` gives the peer of this name."""
    return Identity.generate(name.encode().ljust(32, b"."))


def public_ticket(swarm: VirtualSwarm, name: str = "forum") -> Ticket:
    return ticket(name, kind="public", run=swarm.signed.manifest.run_id)


def seen_by(swarm: VirtualSwarm, name: str) -> set[PeerId]:
    """The trainers in a peer's directory."""
    return set(swarm.peers[name].node.directory.trainers) if name in swarm.peers else set()


async def error_of(swarm: VirtualSwarm, name: str, **options: Any) -> str:
    """Run a peer that must end with an error for its owner, and return that."""
    try:
        await swarm.live(name, step_s=STEP_S, **options)
    except (UserError, ExceptionGroup) as error:
        leaf = first_leaf(error) if isinstance(error, ExceptionGroup) else error
        assert isinstance(leaf, UserError), leaf
        return str(leaf)
    raise AssertionError(f"{name} has left without an error")


def kept(swarm: VirtualSwarm) -> list[KeptCheckpoint]:
    """The organiser's checkpoints, oldest first."""
    return read_approved(swarm.controls().folder)


def approved_round(swarm: VirtualSwarm) -> int:
    approved = swarm.controls().file.read().approved
    return -1 if approved is None else approved.round


def exported(swarm: VirtualSwarm, *, round: int | None = None) -> dict[str, torch.Tensor]:
    """The weights that the organiser would export."""
    return dict(load_trained(Home.at(swarm.folder("organiser")), None, round=round).model.state_dict())


def has_weights(swarm: VirtualSwarm, name: str, weights: dict[str, torch.Tensor]) -> bool:
    """Whether a peer's model, or a machine's first stage, has exactly these weights."""
    learner = swarm.peers[name].shown.learner
    assert learner is not None
    return all(torch.equal(own, weights[key]) for key, own in learner.flat.views(learner.state.replica.base).items())


def write_texts(path: Path, num: int = 150) -> Path:
    """Different texts, each with one "#"."""
    draw = random.Random(0)
    texts = [f"#{number} " + "".join(draw.choices("abcdefgh ", k=40)) for number in range(num)]
    path.write_text("".join(json.dumps({"text": text, "rating": 5}) + "\n" for text in texts))
    return path


def amend(swarm: VirtualSwarm, *arguments: object) -> None:
    swarm.store("organiser")
    private = swarm.controls().home.private_folder(swarm.signed.manifest)
    new, _ = prepare_more(swarm.controls(), [*map(str, arguments)], private=private, reading=DEFAULT_READING)
    swarm.controls().amend(AmendOptions(data=new))
