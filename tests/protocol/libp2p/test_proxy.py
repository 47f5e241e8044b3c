"""A failed connection is blamed on an HTTP proxy only if one is set for that address."""

import pytest

from llm_node.doctor.run_access import _run_finding
from protocol.libp2p.proxy import proxy_problem
from tests.protocol.samples import ORGANISER, use_proxy


def at(host: str, port: int = 4001) -> list[str]:
    return [f"/{host}/tcp/{port}/p2p/{ORGANISER.peer_id}"]


@pytest.mark.parametrize("variable", ["HTTPS_PROXY", "http_proxy", "ALL_PROXY"])
@pytest.mark.parametrize("host", ["ip4/203.0.113.7", "ip6/2001:db8::7", "dns4/run.example"])
def test_the_proxy_is_named_without_its_password(monkeypatch: pytest.MonkeyPatch, variable: str, host: str) -> None:
    use_proxy(monkeypatch, variable)
    finding = _run_finding(None, [], addresses=at(host))
    assert "HTTP proxy" in finding.text
    assert "port 443" in finding.remedy
    assert "secret" not in finding.text + finding.remedy
    assert "ask the organiser" not in proxy_problem(at(host, 443))


def test_a_proxy_is_not_blamed_for_addresses_that_do_not_use_it(monkeypatch: pytest.MonkeyPatch) -> None:
    use_proxy(monkeypatch, "HTTPS_PROXY")
    monkeypatch.setenv("no_proxy", "inside.example")
    for host in ("ip4/127.0.0.1", "ip4/192.168.1.7", "ip6/::1", "dns4/localhost", "dns4/run.inside.example"):
        assert not proxy_problem(at(host))
    monkeypatch.delenv("HTTPS_PROXY")
    assert not proxy_problem(at("ip4/203.0.113.7"))
