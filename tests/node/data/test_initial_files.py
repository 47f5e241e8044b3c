"""The model at the start of a run."""

from pathlib import Path

import pytest

from node.data.initial_files import fetch_initial_files
from node.events import EventLog
from protocol.errors import TransportError, UserError
from protocol.run.manifest import InitialStateSpec
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import FILE_HEADER_BYTES
from tests.node.learners.learners import learner_of
from tests.node.runs import tiny_run
from tests.node.virtual_swarm import neighbourhood, session_of
from tests.protocol.samples import manifest, virtual


def test_initial_weights_that_do_not_have_the_hash_in_the_manifest_are_refused(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    wrong = signed.manifest.model_copy(update={"initial_state": InitialStateSpec(seed=1, sha256="0" * 64)})
    with pytest.raises(UserError, match="initial_state"):
        learner_of(wrong, store)


@pytest.mark.expects_warning("broke the blob protocol")
@virtual
async def test_a_file_of_a_pretrained_model_may_not_be_larger_than_its_layer_needs(tmp_path: Path) -> None:
    """Otherwise each of 257 files could be as large as the full model."""
    model = manifest().model
    layer_bytes = 4 * (model.num_parameters - model.model_copy(update={"num_layers": 1}).num_parameters)
    sizes = [10, layer_bytes + FILE_HEADER_BYTES, layer_bytes + FILE_HEADER_BYTES + 1]
    async with neighbourhood(tmp_path, 2) as (peer, organiser):
        files = [organiser.store.put(bytes(size)) for size in sizes]
        published = manifest(organiser.identity, initial_state={"files": files})
        session = session_of(SignedManifest.sign(published, organiser.identity), peer, EventLog())
        with pytest.raises(TransportError, match="claims a size"):
            await fetch_initial_files(published, session.node, None)
        assert peer.store.blobs() == sorted(files[:2])


@pytest.mark.expects_warning("broke the blob protocol")
@virtual
async def test_the_files_together_may_not_be_larger_than_announced(tmp_path: Path) -> None:
    async with neighbourhood(tmp_path, 2) as (peer, organiser):
        files = [organiser.store.put(bytes(size)) for size in (10, 20, 30)]
        published = manifest(organiser.identity, initial_state={"files": files, "stored_bytes": 59})
        session = session_of(SignedManifest.sign(published, organiser.identity), peer, EventLog())
        with pytest.raises(TransportError, match="claims a size"):
            await fetch_initial_files(published, session.node, None)
        assert peer.store.blobs() == sorted(files[:2])


@virtual
async def test_the_adapters_that_a_run_trains_further_are_downloaded(tmp_path: Path) -> None:
    async with neighbourhood(tmp_path, 2) as (peer, organiser):
        *files, adapters = (organiser.store.put(bytes(size)) for size in (10, 20, 30, 40))
        inner = manifest().inner.model_dump() | {"lora_rank": 2}
        published = manifest(organiser.identity, inner=inner, initial_state={"files": files, "adapters": adapters})
        session = session_of(SignedManifest.sign(published, organiser.identity), peer, EventLog())
        await fetch_initial_files(published, session.node, None)
        assert peer.store.has(adapters)
        assert adapters in published.blobs
