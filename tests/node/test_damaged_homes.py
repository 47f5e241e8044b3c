"""Damages each file of an organiser's home and of a volunteer's home in turn, and starts the node.

The homes are made by `init`, `bootstrap` and `join` on the simulated network. Their files are found by walking the folders,
so a new kind of file is tested too.
"""

import asyncio
import contextlib
import functools
import itertools
import logging
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from bootstrap.controls import Controls
from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from bootstrap.restarting.run_opening import read_manifest
from bootstrap.serve import ServeOptions, serve_run
from llm_node.results.trained_model import load_trained
from model.data.shards import ShardIndex
from node.checkpoints.approved import read_approved
from node.events import EventLog, LogToEvents
from node.join import join
from node.limits.monitor import LimitsMonitor
from node.limits.own_pause import pause
from node.limits.settings import change_limits
from node.peer.options import PeerOptions
from node.peer.peer import Participant
from node.storage.home import Home, load_run
from node.storage.layout import RunFile
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.discovery.directory import validate_entry
from protocol.identity import Identity, _encode_key
from protocol.libp2p.process import DaemonConfig
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_to_toml
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import LIMIT_S, ROUND_S, STEP_S, key_of
from tests.events import recording
from tests.node.limits.fakes import FakeSensors
from tests.node.pretrained import SETTINGS, published
from tests.node.runs import TINY, with_settings
from tests.node.virtual_swarm import Room, StepCompute
from tests.protocol.samples import ORGANISER
from tests.waiting import eventually

pytestmark = [pytest.mark.expects_warning("was damaged; "), pytest.mark.slow]

DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "cut short": lambda data: data[: len(data) // 2].removesuffix(b"\n"),
    "hole": lambda data: data[: len(data) // 3].ljust(2 * len(data) // 3, b"\0") + data[2 * len(data) // 3 :],
}
VARIANTS = [0, pytest.param(1, marks=pytest.mark.very_slow), pytest.param(2, marks=pytest.mark.very_slow)]
"""Each variant damages every file in one way. All variants together damage it in all ways."""
LATER_S = 1000.0
"""When the nodes start again."""


class _Compute(StepCompute):
    def close(self) -> None:
        pass


class Machine:
    """A home, and what its node has reported."""

    def __init__(self, root: Path, key: Identity | None = None) -> None:
        self.home = Home.at(root)
        if key is not None:
            self.home.identity.touch(mode=0o600)
            self.home.identity.write_bytes(_encode_key(key._key))
        self.log, self.events = recording()

    @property
    def first_round(self) -> int:
        """The round of the weights from which its peer has started."""
        starts = self.events.named("resumed", "snapshot_adopted", "stage_rebuilt")
        return max((event.fields["round"] for event in starts), default=0)

    def files(self) -> set[Path]:
        """The blobs in `prepared` are left out, because they are second names of the run's blobs."""
        paths = (path for path in self.home.root.rglob("*") if path.is_file() and path.parent != self.home.prepared)
        return {path.relative_to(self.home.root) for path in paths}

    def blob(self, name: str) -> Path:
        """The file of one of the run's blobs."""
        return next(self.home.root.glob(f"runs/*/blobs/{name}"))

    def controls(self) -> Controls:
        return Controls(self.home, load_run(self.home, None)[0], Identity.load(self.home.identity))

    @contextlib.asynccontextmanager
    async def bootstrap(self) -> AsyncIterator[InvitationLink]:
        """Run `llm-node bootstrap` inside the block, which begins when the node has printed its link."""
        config = DaemonConfig(announce=["/any"])
        manifest = self.home.root.parent / "run.toml"
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(serve_run(self.home, manifest, config, ServeOptions(), events=self.log))
            await eventually(lambda: self.events.named("serving"))
            yield InvitationLink.decode(self.events.named("serving")[-1].fields["link"])
            serving.cancel()

    @contextlib.asynccontextmanager
    async def joined(self, link: InvitationLink | None = None) -> AsyncIterator[LimitsMonitor]:
        """Run `llm-node join` inside the block, which begins when the peer trains."""
        config = DaemonConfig(initial_peers=link.addresses if link else [])
        options = PeerOptions(threads=1, precision="fp32", device="cpu", compiles=False)
        monitor = LimitsMonitor(self.home, self.log, sensors=FakeSensors())
        peers: list[Participant] = []

        async def on_start(peer: Participant) -> None:
            peers.append(peer)

        async with monitor.running(), asyncio.TaskGroup() as tasks:
            tasks.create_task(
                join(self.home, config, options, link=link, events=self.log, monitor=monitor, on_start=on_start)
            )
            await eventually(lambda: self.events.named("training"))
            yield monitor
            peers[0].stop()


@contextlib.contextmanager
def simulated() -> Iterator[MemoryNetwork]:
    """Let `bootstrap` and `join` use a new simulated network, its clock, and no compute thread."""
    network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=1e7))

    def transport(*, identity: Identity, **_: object) -> MemoryTransport:
        assert identity.path is not None
        assert identity.path.read_bytes() == _encode_key(identity._key), "the real daemon reads this file"
        return MemoryTransport(network, identity.peer_id, validator=validate_entry)

    with pytest.MonkeyPatch.context() as patch:
        for module in ("bootstrap.serve", "node.join"):
            patch.setattr(f"{module}.Libp2pTransport", transport)
            patch.setattr(f"{module}.ThreadCompute", lambda: _Compute(STEP_S, 0.05, room=Room(1)))
            patch.setattr(f"{module}.LocalResources", functools.partial(LocalResources, clock=network.new_clock()))
        patch.setattr("node.peer.find_run._is_address", lambda text: True)
        yield network


@contextlib.asynccontextmanager
async def later() -> AsyncIterator[None]:
    await asyncio.sleep(LATER_S)
    with simulated():
        async with asyncio.timeout(LIMIT_S):
            yield


def init(home: Home, corpus: Path, *, num_stages: int = 1) -> Manifest:
    """What `llm-node init` does. The run has three shards and no end."""
    settings = with_settings(TINY, sync__round_s=ROUND_S, sync__total_rounds=0)
    settings |= {"model.num_layers": num_stages, "pipeline.stages": num_stages}
    request = RunRequest(
        name="tiny", organiser=ORGANISER.peer_id, model="1m", data=[str(corpus)], heldout_tokens=160, overrides=settings
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 25_000)
        return make_run(request, BlobStore(home.prepared), private=home.organiser_folder())


@dataclass(frozen=True)
class Homes:
    """An organiser's home and a volunteer's home after a short run."""

    folder: Path

    def machine(self, name: str) -> Machine:
        return Machine(self.folder / name)

    def copy_to(self, folder: Path) -> Homes:
        shutil.rmtree(folder, ignore_errors=True)
        subprocess.run(["cp", "-a", self.folder, folder], check=True)  # it keeps hard links
        return replace(self, folder=folder)

    def newcomer(self) -> Machine:
        return Machine(self.folder / "newcomer", key_of("newcomer"))


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory, corpus: Path) -> Homes:
    homes = Homes(tmp_path_factory.mktemp("homes"))
    organiser = Machine(homes.folder / "organiser", ORGANISER)
    volunteer = Machine(homes.folder / "volunteer", key_of("volunteer"))
    (homes.folder / "run.toml").write_text(manifest_to_toml(init(organiser.home, corpus)))
    change_limits(volunteer.home.limits, {"upload_mbit": 50.0, "disk_gb": 100.0, "monthly_gb": 200.0})
    pause(volunteer.home.pause, until_s=1e9)  # it has ended

    async def story() -> None:
        with simulated():
            async with asyncio.timeout(LIMIT_S), organiser.bootstrap() as link, volunteer.joined(link):
                organiser.controls().invite(kind="trusted", name="gone")
                organiser.controls().revoke("gone")
                await eventually(lambda: len(organiser.events.named("approved")) >= 3)
                await asyncio.sleep(ROUND_S)

    run_virtual(story())
    return homes


@pytest.fixture
def homes(intact: Homes, tmp_path: Path) -> Homes:
    return intact.copy_to(tmp_path / "homes")


@contextlib.contextmanager
def damaged(machine: Machine, file: Path, damage: str) -> Iterator[None]:
    """Damage a file. The node must report it exactly once inside the block, and no other damage."""
    path = machine.home.root / file
    path.write_bytes(DAMAGES[damage](path.read_bytes()))
    logging.getLogger().addHandler(handler := LogToEvents(machine.log))
    try:
        yield
    except BaseException as error:
        error.add_note(f"the damaged file was {file}")
        raise
    finally:
        logging.getLogger().removeHandler(handler)
    texts = [event.fields.get("message", event.text) for event in machine.events]  # `text` shortens the ids in a path
    reports = [text for text in texts if "damaged" in text.replace(str(path), "")]
    assert [report.partition(" was damaged; ")[0] for report in reports] == [str(path)], file
    assert not [event for event in machine.events.named("log") if "background task" in event.fields["message"]], file


def files_and_damages(machine: Machine, variant: int) -> list[tuple[Path, str]]:
    """All files except lock files, which have no content, each with its damage in this variant."""
    files = sorted(file for file in machine.files() if (machine.home.root / file).stat().st_size)
    assert len(files) > 20
    return [(file, list(DAMAGES)[(number + variant) % len(DAMAGES)]) for number, file in enumerate(files)]


# ---- each file in turn


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.expects_warning("new peers start from", "data shards are lost")
def test_a_damaged_file_of_the_organiser_costs_no_more_than_itself(intact: Homes, tmp_path: Path, variant: int) -> None:
    """No other peer is online, so a newcomer depends on the organiser's home alone."""
    before = intact.machine("organiser")
    checkpoints = [checkpoint.approved for checkpoint in read_approved(before.controls().folder)]
    with before.controls().book() as book:
        assert book.revoked
    approved = before.controls().file.read().approved
    assert approved is not None
    needed = {
        path for path in before.files() if path.stem != approved.parts[0].quantized
    }  # that goes with its checkpoint

    async def story(homes: Homes, file: Path, damage: str) -> None:
        organiser, newcomer = homes.machine("organiser"), homes.newcomer()
        usable = [checkpoint for checkpoint in checkpoints if checkpoint.parts[0].root != file.name]
        with damaged(organiser, file, damage):
            async with later(), organiser.bootstrap() as link:
                await asyncio.sleep(10.0)
                assert needed - {file} <= organiser.files()
                controls = organiser.controls()
                assert [
                    checkpoint.approved for checkpoint in read_approved(controls.folder) if checkpoint.is_usable
                ] == usable
                assert controls.file.read().revoked == book.revoked
                with controls.book() as after:
                    assert after == book
                assert link.ticket in book.tickets
                if variant or file.suffix not in (".copy", ".leaves"):  # starting a peer takes most of the time
                    async with newcomer.joined(link):
                        assert newcomer.first_round == usable[-1].round

    for file, damage in files_and_damages(before, variant):
        run_virtual(story(intact.copy_to(tmp_path / "homes"), file, damage))


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_damaged_file_of_a_volunteer_costs_no_more_than_itself(intact: Homes, tmp_path: Path, variant: int) -> None:
    """The volunteer joins again without its link."""
    before = intact.machine("volunteer")
    owner = LimitsMonitor(before.home, EventLog(), sensors=FakeSensors())
    assert owner.month_bytes

    def newest_round(homes: Homes, *, without: Path | None) -> int:
        home = homes.machine("volunteer").home
        if without is not None and without.suffix == ".checkpoint":
            (home.root / without).unlink()
        return load_trained(home, None).round

    async def story(homes: Homes, file: Path, damage: str, expected_round: int) -> None:
        volunteer = homes.machine("volunteer")
        with damaged(volunteer, file, damage):
            async with later(), homes.machine("organiser").bootstrap(), volunteer.joined() as monitor:
                lost = before.files() - {file} - volunteer.files()
                new_folders = {path.parent.name for path in volunteer.files() - before.files()}
                assert {path.parent.name for path in lost} <= {
                    RunFile.BEST_WEIGHTS
                } & new_folders  # better ones replace them
                assert volunteer.first_round >= expected_round > 0
                assert monitor.limits == owner.limits
                assert monitor.month_bytes > owner.month_bytes
                assert Identity.load(volunteer.home.identity).peer_id == key_of("volunteer").peer_id

    usual_round = newest_round(intact, without=None)
    for file, damage in files_and_damages(before, variant):
        is_checkpoint = file.suffix == ".checkpoint"
        expected = newest_round(intact.copy_to(tmp_path / "homes"), without=file) if is_checkpoint else usual_round
        run_virtual(story(intact.copy_to(tmp_path / "homes"), file, damage, expected))


async def train_stages(homes: Homes, machines: list[Machine], *, is_first: bool) -> None:
    """Run the bootstrap node and a machine for each stage, until the full model has been approved again."""
    organiser = homes.machine("organiser")

    async def train(machine: Machine, link: InvitationLink | None, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        async with machine.joined(link):
            await eventually(lambda: len(organiser.events.named("approved")) >= (3 if is_first else 1))

    async with organiser.bootstrap() as link:
        await asyncio.gather(
            *(train(machine, link if is_first else None, 5.0 * n) for n, machine in enumerate(machines))
        )


@pytest.mark.very_slow
def test_a_damaged_file_of_a_stage_costs_no_more_than_itself(corpus: Path, tmp_path: Path) -> None:
    """Only the files that other volunteers lack: the checkpoints of a stage, and the backup of the other one."""
    intact = Homes(tmp_path / "intact")
    names = ["first", "second"]
    organiser = Machine(intact.folder / "organiser", ORGANISER)
    (intact.folder / "run.toml").write_text(manifest_to_toml(init(organiser.home, corpus, num_stages=2)))

    async def first_session() -> None:
        with simulated():
            async with asyncio.timeout(LIMIT_S):
                await train_stages(
                    intact, [Machine(intact.folder / name, key_of(name)) for name in names], is_first=True
                )

    async def story(homes: Homes, file: Path, damage: str) -> None:
        machines = [homes.machine(name) for name in names]
        with damaged(machines[0], file, damage):
            async with later():
                await train_stages(homes, machines, is_first=False)
        assert all(machine.first_round > 0 for machine in machines), file
        assert not any(machine.events.named("stage_lost") for machine in machines), file

    run_virtual(first_session())
    first = intact.machine("first")
    inputs = {path.name for path in organiser.home.prepared.iterdir()}
    chosen = [
        (file, damage)
        for file, damage in files_and_damages(first, variant=0)
        if file.name in (RunFile.STAGE_COPIES, RunFile.PINS)
        or file.suffix == ".checkpoint"
        or (file.parent.name == "blobs" and not file.suffix and file.name not in inputs)
    ]
    assert {file.suffix for file, _ in chosen} == {"", ".json", ".checkpoint"}
    for file, damage in chosen:
        run_virtual(story(intact.copy_to(tmp_path / "homes"), file, damage))


# ---- a file together with its copy


def lose(machine: Machine, name: str, how: str) -> None:
    for path in machine.home.root.rglob(f"{name}*"):
        path.unlink() if how == "deleted" else path.write_bytes(b"")


@pytest.mark.parametrize(
    ("name", "how"), list(itertools.product(["approved.json", "control.bin"], ["empty", "deleted"]))
)
def test_the_list_of_checkpoints_and_the_control_record_replace_each_other(homes: Homes, name: str, how: str) -> None:
    organiser, newcomer = homes.machine("organiser"), homes.newcomer()
    files, control = organiser.files(), organiser.controls().file.read()
    assert control.approved is not None
    # Only the control record names the quantized copy, which new peers can do without.
    files = {path for path in files if path.stem != control.approved.parts[0].quantized}
    lose(organiser, name, how)

    async def story() -> None:
        async with later(), organiser.bootstrap() as link:
            await asyncio.sleep(10.0)
            assert files <= organiser.files()
            assert read_approved(organiser.controls().folder)[-1].approved == control.approved
            async with newcomer.joined(link):
                assert organiser.controls().file.read().revoked == control.revoked

    run_virtual(story())
    assert newcomer.first_round == control.approved.round


@pytest.mark.parametrize("how", ["empty", "deleted"])
def test_revocations_reach_the_next_run_even_if_the_invitation_book_is_lost(homes: Homes, how: str) -> None:
    organiser = homes.machine("organiser")
    revoked = organiser.controls().file.read().revoked
    lose(organiser, "invitations.json", how)
    manifest = read_manifest(homes.folder / "run.toml").model_copy(update={"name": "next"})
    controls = Controls(organiser.home, manifest, ORGANISER)
    controls.publish()
    assert controls.file.read().revoked == revoked != []


# ---- blobs that only the organiser has


@pytest.mark.expects_warning("the newest model is damaged")
def test_export_uses_the_newest_intact_checkpoint(homes: Homes, caplog: pytest.LogCaptureFixture) -> None:
    organiser = homes.machine("organiser")
    *_, older, newest = (checkpoint.approved for checkpoint in read_approved(organiser.controls().folder))
    next(organiser.home.root.rglob(newest.parts[0].root)).write_bytes(b"")
    for _ in range(2):
        caplog.clear()
        assert load_trained(organiser.home, None).round == older.round
        assert f"that of round {older.round} is used" in caplog.text


def shards_of(machine: Machine) -> list[Path]:
    manifest = read_manifest(machine.home.root.parent / "run.toml")
    index = machine.blob(str(manifest.data.index)).read_bytes()
    return [machine.blob(blob) for blob, _ in ShardIndex.unpack(index).entries]


@pytest.mark.expects_warning("data shards are lost")
def test_the_advice_for_lost_shards_brings_them_back(
    homes: Homes, corpus: Path, caplog: pytest.LogCaptureFixture
) -> None:
    organiser = homes.machine("organiser")
    contents = {path: path.read_bytes() for path in shards_of(organiser)}
    assert len(contents) > 1
    for path in contents:
        path.write_bytes(b"")

    async def story() -> None:
        async with later(), organiser.bootstrap():
            await eventually(lambda: "repeat the `llm-node init`" in caplog.text)

    run_virtual(story())
    init(organiser.home, corpus)

    async def restart() -> None:
        async with later(), homes.machine("organiser").bootstrap():
            pass

    run_virtual(restart())
    assert {path: path.read_bytes() for path in contents} == contents


def test_the_organiser_gets_a_damaged_shard_back_from_a_volunteer(homes: Homes) -> None:
    organiser, volunteer = homes.machine("organiser"), homes.machine("volunteer")
    shard = next(path for path in shards_of(organiser) if any(volunteer.home.root.rglob(path.name)))
    content = shard.read_bytes()
    shard.write_bytes(content[:-1])

    async def story() -> None:
        async with later(), organiser.bootstrap(), volunteer.joined():
            await eventually(lambda: shard.exists() and shard.read_bytes() == content)

    run_virtual(story())


@pytest.mark.very_slow
def test_damaged_weights_of_a_pretrained_model_come_back_from_the_other_node(tmp_path: Path) -> None:
    homes = Homes(tmp_path / "homes")
    organiser = Machine(homes.folder / "organiser", ORGANISER)
    volunteer = Machine(homes.folder / "volunteer", key_of("volunteer"))
    request = RunRequest(
        name="tuned",
        organiser=ORGANISER.peer_id,
        model=str(published(tmp_path)),
        data=[str(tmp_path / "corpus")],
        heldout_tokens=160,
        overrides=with_settings(SETTINGS, sync__round_s=ROUND_S, sync__total_rounds=0),
    )
    manifest = make_run(request, BlobStore(organiser.home.prepared))
    (homes.folder / "run.toml").write_text(manifest_to_toml(manifest))

    async def first_session() -> None:
        with simulated():
            async with asyncio.timeout(LIMIT_S), organiser.bootstrap() as link, volunteer.joined(link):
                pass

    async def session_of(machine: Machine, *, is_organiser: bool) -> None:
        async with machine.bootstrap() if is_organiser else machine.joined():
            await asyncio.sleep(60.0)

    async def second_session() -> None:
        async with later():
            await asyncio.gather(
                session_of(homes.machine("organiser"), is_organiser=True),
                session_of(homes.machine("volunteer"), is_organiser=False),
            )

    run_virtual(first_session())
    files = zip((organiser, volunteer), manifest.initial_state.files, strict=False)
    contents = {path: path.read_bytes() for path in (machine.blob(blob) for machine, blob in files)}
    assert len(contents) == 2
    for path, content in contents.items():
        path.write_bytes(DAMAGES["hole"](content))
    run_virtual(second_session())
    assert {path: path.read_bytes() for path in contents} == contents
