"""A story is a run, its peers, and what happens to them. It is stored as plain JSON, and printed as sentences."""

from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, field_validator

ORGANISER_NAME = "organiser"
"""The machine with the bootstrap node."""

RunKind = Literal["pretraining", "adapters", "stages", "scripts", "sites"]
LengthUnit = Literal["steps", "seconds", "epochs"]
Action = tuple[Any, ...]
"""A key of SENTENCES, followed by the values for its sentence."""

SENTENCES = {
    "wait": "{0:g} s pass",
    "wait_for": "time passes until a node reports `{0}`",
    "start": "{0} starts",
    "stop": "{0} is stopped with Ctrl-C",
    "kill": "{0} is killed",
    "vanish": "{0} is killed, and never returns",
    "pause": "the owner of {0} pauses it",
    "resume": "the owner of {0} resumes it",
    "end_script": "the script of {0} comes to its end",
    "suspend": "{0} goes to sleep",
    "wake": "{0} wakes up",
    "partition": "the network cuts off {0}",
    "heal": "the network heals",
    "set_clock": "the clock of {0} jumps to an error of {1:+g} s",
    "fill_disk": "the disk of {0} is full",
    "free_disk": "the disk of {0} is freed",
    "slow_uplink": "the uplink of {0} falls to {1:g} bytes per second",
    "fast_uplink": "the uplink of {0} recovers",
    "lose_home": "the home of {0} is lost",
    "amend_lr": "the learning rate is amended to {0:g}",
    "amend_pace": "the length of a round is amended to {0}",
    "amend_length": "the run's length is amended to {0} {1}",
    "amend_data": "more data is added",
    "rollback": "the run is rolled back by {0} checkpoints",
    "finish": "the organiser runs `finish`",
}


class _Plain(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class StoryRun(_Plain):
    """The settings of the run. A length of 0 means no end."""

    kind: RunKind = "pretraining"
    length: int = 0
    unit: LengthUnit = "steps"
    max_steps: int = 0
    """The bootstrap node may raise a length in steps up to this."""
    min_peers: int = 1
    num_stages: int = 1
    num_slices: int = 1
    snapshot_rounds: int = 2
    pace_adapts: bool = False
    outer_optimizer: str = "local-momentum"
    outer: dict[str, float] = {}
    """Empty for the values of the paper. `init` sets gentler ones in a short run, and with stages."""
    codec: str = "4bit"
    has_tiny_buckets: bool = False
    """A bucket of the directory has room for two peers, and only one peer surveys it besides the bootstrap node."""

    def __str__(self) -> str:
        parts = [
            self.kind,
            f"{self.length} {self.unit}" if self.length else "no end",
            f"{self.outer_optimizer} in {self.codec}",
        ]
        parts += [f"may grow to {self.max_steps} steps"] * bool(self.max_steps)
        parts += [f"waits for {self.min_peers} peers"] * (self.min_peers > 1)
        parts += [f"{self.num_stages} stages"] * (self.num_stages > 1)
        parts += [f"{self.num_slices} slices"] * (self.num_slices > 1)
        parts += [f"a snapshot every {self.snapshot_rounds} rounds"] * (self.num_stages > 1)
        parts += ["tiny buckets"] * self.has_tiny_buckets
        return ", ".join(parts + ["the pace adapts"] * self.pace_adapts)


class StoryPeer(_Plain):
    """A peer. All `shared` peers have the same trusted invitation."""

    step_s: float
    invitation: Literal["shared", "own", "public"] = "shared"
    room: int = 1
    """In a run with stages, the number of stages that fit into its memory."""
    num_chars: int = 0
    max_epochs: float = 0.0
    """In a run of sites, the size of its data, and its `--max-epochs`."""


class Story(_Plain):
    """The bootstrap node runs from the beginning. After the last action, all faults end (`World.calm_down`)."""

    run: StoryRun
    peers: dict[str, StoryPeer]
    actions: list[Action]

    @field_validator("actions")
    @classmethod
    def _check_actions(cls, actions: list[Action]) -> list[Action]:
        if unknown := {action[0] for action in actions} - SENTENCES.keys():
            raise ValueError(f"unknown actions: {unknown}")
        return actions

    def __str__(self) -> str:
        details = {"stages": ", room for {room}", "sites": ", {num_chars} characters, --max-epochs {max_epochs:g}"}
        detail = details.get(self.run.kind, "")
        peers = [
            f"{name} ({peer.step_s:g} s a step, {peer.invitation} invitation{detail.format(**dict(peer))})"
            for name, peer in self.peers.items()
        ]
        lines = [f"Run: {self.run}.", f"Peers: {', '.join(peers)}."]
        return "\n".join(
            lines + [f"{number:3}. {sentence(action)}" for number, action in enumerate(self.actions, start=1)]
        )


def sentence(action: Action) -> str:
    """An action in words."""
    kind, *values = action
    return SENTENCES[kind].format(*(" and ".join(value) if isinstance(value, list) else value for value in values))
