"""`llm-node relay`, and the option --relay."""

import asyncio
import importlib.metadata
import re
import sys
from pathlib import Path

import pytest

from llm_node.cli.commands.relay import address_lines
from protocol.identity import Identity
from protocol.libp2p.relay import reserve
from tests import ROOT
from tests.llm_node.cli.runner import done, refused
from tests.protocol.nodes import answers, stay_on_relays, transport_in
from tests.protocol.samples import identity

ID = identity(1).peer_id
WITHOUT_MODULES = """
import sys
for name in sys.argv.pop(1).split():
    sys.modules[name] = None
from llm_node.__main__ import main
main()
"""


def modules_outside_the_requirements() -> list[str]:
    def normalised(names: list[str]) -> set[str]:
        return {re.sub(r"[_.]", "-", name.lower()) for name in names}

    listed = normalised(["llm-node", *(ROOT / "relay-requirements.txt").read_text().splitlines()])
    listed.add("coverage")  # `make coverage` runs it inside the relay
    modules = importlib.metadata.packages_distributions()
    return [name for name, packages in modules.items() if not normalised(packages) & listed]


@pytest.mark.net
@pytest.mark.slow
async def test_the_relay_works_with_only_the_packages_of_its_requirements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stay_on_relays(monkeypatch)
    missing = modules_outside_the_requirements()
    assert {"torch", "numpy"} <= set(missing)
    organisers = [f"--organiser={Identity.load_or_create(tmp_path / name / 'key').peer_id}" for name in "ab"]
    options = f"--home={tmp_path}", "--listen=/ip4/127.0.0.1/tcp/0", *organisers
    command = sys.executable, "-c", WITHOUT_MODULES, " ".join(missing), "relay", *options
    relay = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    try:
        assert relay.stdout is not None
        await relay.stdout.readuntil(b"--relay ")
        address = (await relay.stdout.readline()).decode().strip()
        async with transport_in(tmp_path / "a") as a, transport_in(tmp_path / "b") as b:
            await reserve(a.daemon, await a.dial(address))
            assert await answers(b, await b.dial(f"{address}/p2p-circuit/p2p/{a.peer_id}"))
        relay.terminate()
        assert await relay.wait() == 0
    finally:
        if relay.returncode is None:
            relay.kill()
        await relay.communicate()


def test_the_relay_prints_its_public_addresses_and_says_what_to_do_without_one() -> None:
    ipv4, private, ipv6 = (
        f"{host}/tcp/4001/p2p/{ID}" for host in ("/ip4/8.8.8.8", "/ip4/10.0.0.2", "/ip6/2606:4700::1")
    )
    assert address_lines([ipv4, ipv6, private])[1:] == [f"  --relay {ipv4} --relay {ipv6}"]
    assert address_lines([private])[1] == f"  --relay {private}"
    for addresses in ([private], [ipv6, private]):
        assert address_lines(addresses)[-1].endswith("--announce /ip4/ADDRESS/tcp/4001")


def test_wrong_options_are_refused_in_one_line() -> None:
    assert "is not a peer id" in refused("relay", "--organiser", "me")
    one, other = (f"--relay=/ip4/8.8.8.8/tcp/1/p2p/{identity(n).peer_id}" for n in (1, 2))
    for command in (["bootstrap"], ["train", "--model=1m", "--data=text"]):
        anywhere = *command, "--listen=/ip4/0.0.0.0/tcp/0"
        assert "is not an address" in refused(*anywhere, "--relay=8.8.8.8")
        assert "direct address" in refused(*anywhere, f"{one}/p2p-circuit/p2p/{ID}")
        assert "one relay server" in refused(*anywhere, one, other)
        assert "keeps other machines out" in refused(*command, "--listen=/ip4/127.0.0.1/tcp/0", one)


def test_the_relay_can_be_a_service(tmp_path: Path) -> None:
    assert f"--organiser={ID}" in done(
        "service", "install", "--dry-run", "--home", tmp_path, "relay", "--organiser", ID
    )
