"""What a stage peer gets from its machine."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from node.pipeline.stage_peer import StageJob, StageJoining
from protocol.blobs.store import BlobStore
from protocol.errors import TransportError
from protocol.run.records import SnapshotRef
from tests.protocol.samples import ORGANISER, RUN, manifest, virtual


def job_of(machine: Mock, folder: Path) -> StageJob:
    return StageJob(
        stage=1,
        recipe=Mock(),
        machine=machine,
        folder=folder,
        uplink=Mock(),
        multiplexer=Mock(),
        backup=Mock(),
        fetch_initial_files=Mock(),
    )


def test_a_machine_with_the_organisers_key_invites_its_own_stage_peers(tmp_path: Path) -> None:
    machine = Mock(manifest=Mock(run_id=RUN), node=Mock(resources=Mock(identity=ORGANISER, certificate=None)))
    certificate = job_of(machine, tmp_path).resources().certificate
    assert certificate is not None
    assert certificate.invitation.is_signed_by(ORGANISER.peer_id)


@virtual
async def test_a_copy_that_is_gone_counts_as_a_failed_download(store: BlobStore, tmp_path: Path) -> None:
    joining = StageJoining(
        Mock(offers=Mock(run=Mock(manifest=manifest()))),
        Mock(),
        session=Mock(),
        job=job_of(Mock(node=Mock(store=store)), tmp_path),
    )
    with pytest.raises(TransportError, match="has just been replaced"):
        await joining._load_copy(SnapshotRef(round=1, root="aa" * 32))
