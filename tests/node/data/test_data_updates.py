"""Data plans that a peer cannot follow."""

import shutil
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.data.data_updates import DataUpdates
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.amendments import DataChange
from protocol.run.data_plan import DataPlan, Dataset
from protocol.wire.messages import encode_message
from tests.node.runs import Run
from tests.protocol.samples import virtual


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"index": "ee" * 32}, "does not begin with"),
        ({"num_shards": 99}, "wrong length"),
        ({"num_shards": 70_000}, "too large"),
    ],
)
@virtual
async def test_a_plan_that_is_wrong_is_not_used(run: Run, tmp_path: Path, changes: dict[str, Any], words: str) -> None:
    store = BlobStore(shutil.copytree(run[1].root, tmp_path / "blobs"))
    part = DataPlan.initial(run[0].manifest).parts[0].model_copy(update=changes)
    plan = store.put(encode_message(DataPlan(datasets=[Dataset(name="text", parts=[part])])))
    facts = Mock(manifest=run[0].manifest, control=Mock(data=DataChange(plan=plan, epoch_units=1)))
    node = Mock(store=store, facts=facts)
    choice = Mock()
    updates = DataUpdates(
        node, choice=choice, supply=Mock(), read=AsyncMock(side_effect=lambda blob, _: store.read(blob))
    )
    with pytest.raises(UserError, match=words):
        await updates.follow()
    choice.follow.assert_not_called()
