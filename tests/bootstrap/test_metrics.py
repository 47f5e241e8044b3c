"""The Prometheus metrics of the status page."""

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from bootstrap.summary import swarm_status
from bootstrap.web import serve_web
from tests.bootstrap.samples import NOW_S, busy_store, manifest, peer_id

pytestmark = pytest.mark.net


async def test_the_prometheus_metrics_have_the_numbers_of_the_document() -> None:
    with busy_store() as store:
        document = swarm_status(store, manifest(), now_s=NOW_S)
    async with (
        serve_web("127.0.0.1", 0, lambda: document) as url,
        aiohttp.ClientSession() as session,
        session.get(f"{url}metrics") as response,
    ):
        text = await response.text()
    samples = {
        (sample.name, sample.labels.get("peer")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert samples["llm_node_swarm_tokens", None] == document["swarm"]["tokens"]
    assert samples["llm_node_swarm_val_loss", None] == pytest.approx(document["swarm"]["val_loss"])
    assert samples["llm_node_peer_tokens_per_s", peer_id(2)] == 2960.0
    assert "kitchen-laptop" not in text
