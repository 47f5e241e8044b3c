"""The last lines of `llm-node train`: what each friend has added, and the time that this saved."""

from typing import Any

from llm_node.cli.whole_run.friends import contribution_lines
from node.status.document import Contributor
from protocol.run.amendments import LengthChange, TokenWorth
from protocol.run.control import Control
from protocol.run.invitations import OWN_NAME
from protocol.run.run_facts import RunFacts
from tests.node.peer.samples import summary
from tests.node.runs import Run, changed

OWN = summary(tokens=6_000, time_s={"gradients": 50.0, "optimizer": 10.0, "averaging": 4.0})
"""A token takes 0.01 s."""


def row(name: str, tokens: int, *, invitation: str = "default", is_trusted: bool = True) -> Contributor:
    return Contributor(
        name=name, invitation=invitation, is_trusted=is_trusted, is_verified=False, peers=1, tokens=tokens
    )


ORGANISER = row("organiser", 6_000, invitation=OWN_NAME)


def facts_of(run: Run, *, grown_to: int = 0, **settings: Any) -> RunFacts:
    manifest = changed(run, sync__total_rounds=0, **settings)[0].manifest
    control = Control.initial(manifest)
    if grown_to:
        worth = TokenWorth(used_tokens=1.0, missing_tokens=1.0)
        change = LengthChange(
            from_round=2, total_tokens=grown_to, total_s=0, num_steps=9, done_fraction=0.0, lr_scale=1.0, worth=worth
        )
        control = control.model_copy(update={"length_changes": [change], "num_length_changes": 1})
    return RunFacts.of_stored(manifest, control)


def test_the_friends_share_the_time_of_their_tokens_minus_that_of_averaging(run: Run) -> None:
    rows = [ORGANISER, row("ann", 3_000), row("bob", 1_000), row("eve", 900, is_trusted=False)]
    facts = facts_of(run, sync__total_tokens=10_000)
    assert contribution_lines(rows, facts, OWN) == [
        "ann trained 3,000 tokens (30 % of the run), which saved about 27 s",
        "bob trained 1,000 tokens (10 % of the run), which saved about 9 s",
        "eve claims 900 tokens, which no audit has verified",
        "Together, your friends trained 4,000 tokens (40 % of the run), which saved about 36 s",
    ]
    assert contribution_lines(rows, facts, None)[0] == "ann trained 3,000 tokens (30 % of the run)"
    assert not contribution_lines([ORGANISER], facts, OWN)


def test_tokens_by_which_the_run_has_grown_for_a_friend_save_no_time(run: Run) -> None:
    def line(planned_tokens: int) -> str:
        facts = facts_of(run, grown_to=10_000, sync__total_tokens=planned_tokens, sync__max_tokens=12_000)
        return contribution_lines([ORGANISER, row("ann", 4_000)], facts, OWN)[0]

    assert line(8_000).endswith("saved about 16 s")
    assert line(6_200).endswith("saved no time")


def test_the_name_of_a_friend_is_only_text(run: Run) -> None:
    (line,) = contribution_lines([row("`llm-node pause`", 10)], facts_of(run), None)
    assert "`llm-node" not in line
