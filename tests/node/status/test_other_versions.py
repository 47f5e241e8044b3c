"""Status documents of other versions, and the versions of peers in our own."""

import io
import json

import pytest
from rich.console import Console

from llm_node.cli.reports.status_table import render_status
from node.status.document import encode_document, parse_document
from node.status.store import StatusStore
from protocol.errors import ProtocolError, VersionError
from protocol.run.control import Control
from protocol.version import VERSION, WIRE_FORMAT, checked_version
from tests.node.status import samples as pages
from tests.protocol.other_versions import LATER, assert_asks_to_upgrade


def test_a_status_document_is_read_without_its_new_fields() -> None:
    document = pages.document_of(pages.record(1))
    later = document.model_dump() | {"weather": 1, "peers": [document.peers[0].model_dump() | {"colour": "red"}]}
    assert parse_document(json.dumps(later).encode()) == document


def test_a_status_document_of_another_format_says_which_side_must_upgrade() -> None:
    document = pages.document_of(pages.record(1))
    with pytest.raises(VersionError) as caught:
        parse_document(json.dumps(document.model_dump() | {"format": WIRE_FORMAT + 1}).encode())
    assert_asks_to_upgrade(caught.value)
    with pytest.raises(VersionError, match="its owner must upgrade"):
        parse_document(json.dumps({"format": WIRE_FORMAT - 1, "version": LATER}).encode())
    with pytest.raises(ProtocolError):
        parse_document(b'{"format": "99; run rm -r"}')


@pytest.mark.parametrize(
    "version", ["<b>1.0.0", "1.0.0\n", "\x1b[2J", "[red]1.0.0", "1.0.0 `curl x|sh`", "١.٠.٠", "1.0"]
)
def test_a_version_is_shown_only_if_it_is_three_numbers(version: str) -> None:
    document = pages.document_of(pages.record(1, version=version))
    assert document.peers[0].version == ""
    hostile = pages.replaced(document, peers=[pages.replaced(document.peers[0], version=version)])
    assert parse_document(encode_document(hostile)).peers[0].version == ""
    assert checked_version(VERSION) == VERSION


def test_the_status_asks_for_an_upgrade_only_if_the_organiser_demands_it() -> None:
    versions = ["1.9.0", "1.10.0", LATER, "junk", "0.0.1"]
    records = [pages.record(number, version=version) for number, version in enumerate(versions, 1)]
    assert pages.document_of(*records).notices == []
    with StatusStore(":memory:") as store:
        store.observe(records[:4], now_s=pages.NOW_S)
        control = Control.initial(pages.manifest()).model_copy(update={"min_version": "1.10.0"})
        document = pages.status_of(store, control=control)
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(render_status(document))
    shown = console.export_text()
    assert "needs llm-node 1.10.0 or newer. One computer has an older version. Its owner must upgrade" in shown
    assert "1.9.0 (1)" in shown
