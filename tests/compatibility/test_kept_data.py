"""The data that record.py has kept of each release. If one of these tests fails, fix the code and not the data."""

import asyncio
import json
import logging
import tarfile
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.controls import Controls
from bootstrap.serve import ServeOptions, read_manifest, serve
from kernels import lattice
from llm_node.results.trained_model import load_trained
from model.formats.checkpoint import load_newest, save_checkpoint
from node.checkpoints.disk_check import repair_small_files
from node.limits.settings import read_limits
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.runtime.home import Home, blobs_of, kept_manifest, read_certificate
from node.status.document import parse_document
from node.status.store import StatusStore
from node.swarm.service import Resources
from protocol.discovery.directory import validate_entry
from protocol.identity import Identity, RunId
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Certificate
from protocol.run.manifest import Manifest
from protocol.run.records import unpack_record
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import pack, unpack
from tests.compatibility.exchanges import DISTANCE, play, weights_of
from tests.compatibility.formats import manifest_defaults, meaning_of, message_schemas, shared_rules, stream_names
from tests.compatibility.record import hidden_states, small_codec
from tests.node.virtual_swarm import Recorded, StepCompute, VirtualCompute, recording
from tests.protocol.samples import RUN, virtual

RELEASES = sorted(Path(__file__).parent.glob("*.*.*/"), key=lambda folder: [*map(int, folder.name.split("."))])
pytestmark = pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)


def kept(release: Path, name: str) -> dict[str, Any]:
    return dict(json.loads((release / f"{name}.json").read_text()))


def has_all_of(new: Any, old: Any) -> bool:
    """Whether `new` equals `old`, except for added keys."""
    if isinstance(old, dict):
        return all(key in new and has_all_of(new[key], each) for key, each in old.items())
    if isinstance(old, list):
        return len(new) == len(old) and all(map(has_all_of, new, old))
    return bool(new == old)


def test_no_default_of_the_manifest_has_changed(release: Path) -> None:
    """Manifests leave out defaults, so a changed one would change existing runs."""
    old, new = kept(release, "formats")["defaults"], manifest_defaults()
    assert {name: new.get(name, "removed") for name in old} == old
    if release == RELEASES[-1]:
        assert new.keys() == old.keys(), "a new field needs a new version, and the data of that version"


def test_a_manifest_keeps_its_id_and_its_meaning_even_if_it_is_signed_again(release: Path) -> None:
    for name, each in kept(release, "messages").items():
        if name.startswith("manifest"):
            signed = SignedManifest.unpack(bytes.fromhex(each["signed"]))
            assert signed.pack().hex() == each["signed"]
            assert meaning_of(signed.manifest) == each["meaning"], name
            assert Manifest.from_toml(signed.manifest.to_toml()).run_id == each["meaning"]["run"], name


def test_nodes_find_each_other_and_split_the_model_by_the_same_rules(release: Path) -> None:
    old, new = kept(release, "rules"), shared_rules()
    assert {name: new.get(name) for name in old} == old


def test_streams_and_fields_stay_as_they_are_and_new_fields_have_defaults(release: Path) -> None:
    """Even a further value of a `Literal`, or a higher limit, would make older nodes refuse the whole message."""
    old, new = kept(release, "formats"), message_schemas()
    del old["defaults"]
    assert set(old.pop("streams")) <= set(stream_names())
    assert {name: new.get(name) for name in old} == old
    classes = {name.partition(".")[0] for name in old}
    assert [name for name in new.keys() - old if name.partition(".")[0] in classes and "required" in new[name]] == []


def test_an_exchange_has_the_same_messages_signatures_and_weights(release: Path) -> None:
    messages = kept(release, "messages")
    payloads = [bytes.fromhex(each) for each in messages["payloads"]]

    def deliver(name: str, data: bytes) -> bytes:
        old = bytes.fromhex(messages[f"exchange {name}"])
        assert has_all_of(unpack(data), unpack(old)), name
        return old

    play(payloads, deliver)
    values, is_readable = lattice.decode(torch.frombuffer(bytearray(payloads[0]), dtype=torch.uint8), weights_of(1))
    assert is_readable.all()
    assert (values - weights_of(0)).abs().max() < DISTANCE / 3


def test_an_exchange_works_with_a_partner_that_sends_further_fields(release: Path) -> None:
    payloads = [bytes.fromhex(each) for each in kept(release, "messages")["payloads"]]
    play(payloads, lambda name, data: pack({"colour": [1]} | dict(unpack(data))))  # type: ignore[arg-type]


def test_the_payloads_of_a_pipeline_are_decoded_alike(release: Path) -> None:
    messages, codec = kept(release, "messages"), small_codec()
    for name, error in (("activations", 0.1), ("gradients", 0.3)):
        decoded = getattr(codec, name).decode(bytes.fromhex(messages[name]))
        assert (decoded - hidden_states()).norm() < error * hidden_states().norm()


def test_a_record_and_a_status_document_are_read(release: Path) -> None:
    record = bytes.fromhex(kept(release, "messages")["record"])
    assert has_all_of(unpack_record(record, run=RunId(RUN)).model_dump(), unpack(record[64:]))
    status = kept(release, "run")["status"]
    assert has_all_of(parse_document(json.dumps(status).encode()), status)


@pytest.fixture
def homes(release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Home, Home]:
    """The organiser's home and the peer's. Virtual time begins a minute after their nodes were stopped."""
    with tarfile.open(release / "homes.tar.xz") as file:
        file.extraction_filter = lambda member, path: member
        file.extractall(tmp_path)
    monkeypatch.setattr("protocol.simulated.network._EPOCH_S", kept(release, "run")["stopped_at_s"] + 60.0)
    return Home.at(tmp_path / "bootstrap"), Home.at(tmp_path / "peer")


def test_the_organiser_keeps_its_run_its_link_and_its_history(release: Path, homes: tuple[Home, Home]) -> None:
    home, run = homes[0], kept(release, "run")
    organiser, (folder,) = Identity.load(home.identity), home.runs()
    signed = SignedManifest.sign(read_manifest(home.root.parent / "run.toml"), organiser)
    assert signed.pack() == (folder / "manifest.bin").read_bytes()
    ticket = Controls(home, signed.manifest, organiser).publish()
    link = InvitationLink.decode(run["link"])
    assert (link.run, link.ticket, link.encode()) == (signed.manifest.run_id, ticket, run["link"])
    with StatusStore(folder / "status.db") as history:
        assert history.latest.keys() == {peer["peer"] for peer in run["status"]["peers"]}


def test_both_homes_still_have_their_model_and_limits(release: Path, homes: tuple[Home, Home]) -> None:
    for home in homes:
        assert load_trained(home, None).round > 0
    assert read_limits(homes[1].limits).upload_mbit == 50


async def run_node(network: MemoryNetwork, home: Home, recorded: Recorded, certificate: Certificate | None) -> None:
    """Run the node of a home as its command does. A peer leaves after four rounds."""
    repair_small_files(home)
    own, (folder,) = Identity.load(home.identity), home.runs()
    events, _ = recording()
    events.listen(lambda event: recorded.append((event.NAME, vars(event))))
    async with MemoryTransport(network, own.peer_id, validator=validate_entry) as transport:
        resources = Resources(
            identity=own,
            certificate=certificate,
            transport=transport,
            store=blobs_of(folder),
            events=events,
            folder=folder,
            clock=network.new_clock(),
        )
        signed = kept_manifest(folder)
        if certificate is None:
            await serve(home, signed, resources, compute=VirtualCompute(seconds_per_call=0.05), options=ServeOptions())
        options = PeerOptions(threads=1, precision="fp32", max_rounds=4)
        await Peer(signed, resources, compute=StepCompute(1.0, 0.05), options=options).run()


def keep_only_the_weights(home: Home) -> None:
    """Add the weights-only checkpoint that version 1.0.0 would have saved if the model were large."""
    (path,) = home.root.rglob("*.checkpoint")
    full = load_newest(path.parent)
    assert full is not None
    meta = {name: value for name, value in full.meta.items() if name != "replica"}
    save_checkpoint(path.parent, {"theta": full.tensors["theta"]}, meta, generation=full.generation + 1)


@pytest.mark.parametrize("checkpoint", ["full", "weights-only"])
@virtual
async def test_the_run_goes_on_from_both_homes(
    release: Path, homes: tuple[Home, Home], caplog: pytest.LogCaptureFixture, checkpoint: str
) -> None:
    if checkpoint == "weights-only":
        keep_only_the_weights(homes[1])
    network, of_organiser, of_peer = MemoryNetwork(), Recorded(), Recorded()
    serving = asyncio.create_task(run_node(network, homes[0], of_organiser, None))
    await asyncio.sleep(5.0)
    await run_node(network, homes[1], of_peer, read_certificate(homes[1].runs()[0]))
    assert not serving.done()
    serving.cancel()
    await asyncio.wait([serving])
    (resumed,) = [fields for name, fields in of_peer if name == "resumed"]
    losses = [fields["loss"] for name, fields in of_peer if name == "validation"]
    assert resumed["tokens"] > 0
    assert losses[0] < kept(release, "run")["status"]["swarm"]["val_loss"] + 0.1
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert not [*homes[0].root.parent.rglob("*.damaged")]
