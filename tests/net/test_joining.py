"""Friends join an organiser that has no open port, with kubo nodes as the public network (tests/net/joining.py)."""

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

import llm_node
from protocol.libp2p.rendezvous import NOTICE
from protocol.run.invitation_link import InvitationLink
from tests.net import joining
from tests.net.joining import Joining, Machines, machines_in
from tests.net.public_network import obstacle
from tests.net.swarm import LISTEN
from tests.waiting import eventually_blocking

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if reason := obstacle():
        pytest.skip(reason)
    with machines_in(tmp_path) as machines:
        yield machines


def check_joined(result: Joining, machines: Machines) -> None:
    assert result.joined, (
        f"{result.friend.errors}\n{result.friend.events[-12:]}\n{machines.commands['organiser'].output}"
    )


def test_three_machines_behind_routers_train_together_and_then_need_no_third_party(machines: Machines) -> None:
    result = joining.all_behind_routers(machines)
    check_joined(result, machines)
    assert 0 < result.third_party_bytes < result.friend_bytes
    organiser = machines.commands["organiser"]
    organiser.read_until(joining.THROUGH_A_HOLE)
    assert organiser.output.count(NOTICE) == 1
    assert sum(NOTICE in event.get("text", "") for event in result.friend.events) == 1
    for node in machines.public.nodes:
        node.kill()
    result.friend.wait_for_averaging(since=result.friend.mark())
    # The friends' updates, of half a megabyte, must not stay on the organiser's uplink.
    friend, first = machines.host("friend"), machines.host("first")
    eventually_blocking(lambda: machines.internet.bytes_from(friend, sender=first) > 400_000, poll_s=1.0)


@pytest.mark.parametrize(
    "case",
    [
        joining.two_routers,
        joining.relays_die,
        joining.entry_nodes_dead,
        joining.address_changes,
        joining.public_member,
        joining.rented_relay,
    ],
)
def test_a_friend_joins_with_the_printed_link(machines: Machines, case: Callable[[Machines], Joining]) -> None:
    check_joined(case(machines), machines)


def test_both_sides_are_told_that_the_router_of_the_organiser_allows_no_hole(machines: Machines) -> None:
    result = joining.no_way(machines)
    assert not result.joined
    assert "the router of that machine gives each connection a random port; ask the organiser" in result.friend.errors
    organiser = machines.commands["organiser"]
    organiser.read_until("cannot reach this machine, because its router gives each connection a random port")
    organiser.read_until("failed, because the router of this machine")
    assert "llm-node relay --organiser" in organiser.output
    assert "Friends can reach" not in organiser.output


def test_both_sides_are_told_that_the_router_of_the_friend_allows_no_hole(machines: Machines) -> None:
    machines.add(organiser="home", friend="strict")
    organiser = machines.train()
    result = machines.join("friend", organiser.link)
    assert not result.joined
    assert "the router of this machine gives each connection a random port; use another network" in result.friend.errors
    organiser.read_until("failed, because the router of that machine")
    assert "cannot reach" not in organiser.output


def script() -> None:
    """Hosts a run, or joins that of a link, and prints its weight when it has joined. The host's weight is 7."""
    *link, home = sys.argv[1:]
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, 0.0 if link else 7.0)
    run = link[0] if link else llm_node.Host(settings={"sync.planned_round_s": 3})
    with llm_node.Swarm(run, model, home=home.removeprefix("--home=")) as swarm:
        print(f"{swarm.link} weight {model.weight.item()}", flush=True)  # noqa: T201
        while True:
            time.sleep(0.2)  # a step of training
            swarm.step(1)


@pytest.mark.expects_warning("the script has ended without leaving")  # the test kills it, possibly during a checkpoint
def test_a_script_behind_a_router_hosts_a_run_that_another_script_joins(machines: Machines) -> None:
    machines.add(organiser="home", friend="home")
    link = machines.run("organiser", program=script).link
    assert machines.run("friend", link, program=script).read_until(r"weight (\S+)") == "7.0"


def test_a_reachable_organiser_and_a_friend_behind_a_router_contact_no_third_party(machines: Machines) -> None:
    machines.add(organiser="ipv4", friend="home")
    link = machines.train().link
    result = machines.join("friend", link)
    check_joined(result, machines)
    assert machines.public.traffic_bytes() == 0
    stranger, *others = machines.public.nodes
    stranger.ipfs("swarm", "connect", InvitationLink.decode(link).addresses[0])
    result.friend.wait_for_averaging(3, since=result.friend.mark())
    assert [node.traffic_bytes() for node in others] == [0, 0, 0]
    assert machines.internet.public_ipv4(machines.host("friend")) not in stranger.ipfs("swarm", "peers")


@pytest.mark.parametrize("option", [LISTEN, "--no-public-relays"])
def test_an_organiser_behind_a_router_can_do_without_third_parties(machines: Machines, option: str) -> None:
    machines.add(organiser="home")
    organiser = machines.train(option)
    organiser.read_until(r"· round ([3-9]|\d\d+) ·")
    assert machines.public.traffic_bytes() == 0
    assert NOTICE not in organiser.output
