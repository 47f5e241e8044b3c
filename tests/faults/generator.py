"""Makes a story from a seed.

Each story has only a few kinds of fault, because some faults hide others (Groce et al., "Swarm Testing", 2012). Many faults
are aimed at an event, because the moments around the end of a run are short, and a random time would seldom hit them.
"""

import random
from typing import Literal

from protocol.run.sync_methods import CODEC_FORMATS, OUTER_METHODS
from tests.faults.story import ORGANISER_NAME, Action, LengthUnit, RunKind, Story, StoryPeer, StoryRun

FAULTS = (
    *("stop", "kill", "suspend", "partition", "clock", "disk", "uplink", "lost_home", "absence", "return", "night"),
    *("lr", "pace", "length", "data", "rollback", "finish", "end_script", "pause", "vanish"),
)
RUN_KINDS: dict[RunKind, int] = {"pretraining": 11, "adapters": 2, "stages": 3, "scripts": 4, "sites": 6}
"""How often each kind of run is chosen."""
BUCKETS_EVERY = 8
"""One in this many seeds has more peers in several buckets, unless it has stages: a pipeline lies within one bucket."""
FIXED_LENGTH_EVERY = 3
"""One in this many seeds keeps its length. In the others, a language model's length in steps may double."""
EVENTS = ("snapshot_published", "approved", "approved")
END_EVENTS = ("length_reached", "final_averaging", "submitting", "finished")


def story_of(seed: int, *, kind: RunKind | None = None) -> Story:
    """A random story, which depends only on the arguments. By default, the seed also chooses the kind of run."""
    story = _Author(random.Random(seed), kind, has_tiny_buckets=seed % BUCKETS_EVERY == BUCKETS_EVERY - 1).write()
    run = story.run
    if seed % FIXED_LENGTH_EVERY and run.unit == "steps" and run.kind not in ("scripts", "sites"):
        run = run.model_copy(update={"max_steps": 2 * run.length})
    return story.model_copy(update={"run": run})


class _Author:
    def __init__(self, dice: random.Random, kind: RunKind | None, *, has_tiny_buckets: bool) -> None:
        self._secret_rng = dice
        self._run = self._choose_run(kind)
        if has_tiny_buckets and self._run.kind not in ("stages", "sites"):
            self._run = self._run.model_copy(update={"has_tiny_buckets": True, "length": 3 * self._run.length})
        self._peers = self._choose_peers()
        num_trusted = sum(peer.invitation != "public" for peer in self._peers.values())
        if dice.random() < (0.6 if self._run.kind == "sites" else 0.15):
            self._run = self._run.model_copy(update={"min_peers": dice.randint(1, num_trusted + 1)})
        self._actions: list[Action] = []
        self._repairs: list[list[Action]] = []
        """For each fault that lasts, the actions that would end it."""

    def write(self) -> Story:
        dice = self._secret_rng
        for number, name in enumerate(self._peers):
            if number and dice.random() < 0.25:
                self._repairs.append([("start", name)])
            else:
                self._actions.append(("start", name))
        if self._run.snapshot_rounds > 2:
            self._add_late_return()
        faults = dice.sample([fault for fault in FAULTS if self._is_possible(fault)], dice.randint(1, 4))
        if self._run.kind == "sites":
            faults += dice.sample(["vanish", "lost_home", "pause"], 1)
        for _ in range(dice.randint(2, 5)):
            self._pass_time()
            if self._repairs and dice.random() < 0.45:
                self._actions += self._repairs.pop(dice.randrange(len(self._repairs)))
            else:
                self._add_fault(dice.choice(faults))
        self._actions.append(("wait", dice.choice([0, 2, 10, 40])))
        return Story(run=self._with_method(), peers=self._peers, actions=self._actions)

    def _with_method(self) -> StoryRun:
        """Half of the runs keep the defaults. So do those with a public peer, which the other methods would refuse."""
        dice = self._secret_rng
        if "p" in self._peers or dice.random() < 0.5:
            return self._run
        method = {"outer_optimizer": dice.choice([*OUTER_METHODS]), "codec": dice.choice([*CODEC_FORMATS])}
        outer = OUTER_METHODS[method["outer_optimizer"]].short_run if self._run.kind == "stages" else None  # as `init`
        return self._run.model_copy(update={**method, "outer": dict(outer or {})})

    def _choose_run(self, kind: RunKind | None) -> StoryRun:
        dice = self._secret_rng
        kind = kind or dice.choices(list(RUN_KINDS), list(RUN_KINDS.values()))[0]
        length, unit = self._choose_length()
        if kind == "sites" and dice.random() < 0.7:
            length, unit = dice.randint(1, 3), "epochs"
        # Half of the pipelines train for long before their first backup, and go on for long enough after a restart.
        snapshot_rounds = dice.choice([2, 2, 10, 150]) if kind == "stages" else 2
        length *= 3 if snapshot_rounds > 2 else 1
        return StoryRun(
            snapshot_rounds=snapshot_rounds,
            kind=kind,
            length=0 if dice.random() < 0.1 and unit != "epochs" else length,
            unit=unit,
            num_stages=dice.choice([2, 3, 3, 4]) if kind == "stages" else 1,
            num_slices=1 if kind == "stages" else dice.choice([1, 1, 1, 2]),
            pace_adapts=kind != "stages" and dice.random() < 0.3,
        )

    def _choose_length(self, *, factor: int = 1) -> tuple[int, LengthUnit]:
        if self._secret_rng.random() < 0.65:
            return self._secret_rng.randint(20, 40 * factor), "steps"
        return 6 * self._secret_rng.randint(5, 10 * factor), "seconds"

    def _choose_peers(self) -> dict[str, StoryPeer]:
        dice, run = self._secret_rng, self._run
        if run.kind == "stages":
            return self._choose_machines()
        if run.kind == "sites":
            return self._choose_sites()
        num_trusted = dice.choice([1, 2, 2, 2, 2, 3, 3, 5 if dice.random() < 0.3 else 2])
        if run.has_tiny_buckets:
            num_trusted = dice.randint(4, 6)
        speeds_s = [1.0, 2.0, 3.0, 8.0]
        invitation: Literal["shared", "own"] = dice.choice(["shared", "own"])
        peers = {
            name: StoryPeer(step_s=dice.choice(speeds_s), invitation=invitation) for name in "abcdef"[:num_trusted]
        }
        if all(peer.step_s > 3.0 for peer in peers.values()):  # the run would take long, and show nothing more
            peers[list(peers)[-1]] = StoryPeer(step_s=1.0, invitation=invitation)
        if dice.random() < (0.3 if run.has_tiny_buckets else 0.1):
            peers["p"] = StoryPeer(step_s=dice.choice(speeds_s), invitation="public")
        return peers

    def _choose_sites(self) -> dict[str, StoryPeer]:
        """An epoch takes up to 30 s. Some owners allow hardly more epochs than the run has."""
        dice = self._secret_rng
        limits = [0.0, 0.0, 0.0, 1.2 * self._run.length * (self._run.unit == "epochs")]
        return {
            name: StoryPeer(
                step_s=dice.choice([0.3, 1.0, 2.0]),
                invitation="own",
                num_chars=dice.choice([500, 700, 1000]),
                max_epochs=dice.choice(limits),
            )
            for name in "abc"[: dice.choice([2, 2, 3])]
        }

    def _choose_machines(self) -> dict[str, StoryPeer]:
        """Together they have room for all stages. In about half of the stories, they can take over from each other."""
        dice = self._secret_rng
        num_stages = self._run.num_stages
        rooms = [dice.randint(1, num_stages)]
        if self._run.snapshot_rounds > 2 and dice.random() < 0.7:  # no machine has all weights, and any two have room
            rooms = [(num_stages + 1) // 2] * 3
        while sum(rooms) < num_stages or (len(rooms) < 4 and dice.random() < 0.9 / len(rooms)):
            rooms.append(dice.randint(1, num_stages))
        invitation: Literal["shared", "own"] = dice.choice(["shared", "own"])
        return {
            name: StoryPeer(step_s=dice.choice([0.15, 0.3, 0.6]), invitation=invitation, room=room)
            for name, room in zip("abcd", rooms, strict=False)
        }

    def _is_possible(self, fault: str) -> bool:
        if fault in ("absence", "return"):
            return bool(self._run.length)
        if fault == "vanish":
            return self._run.kind == "sites"
        impossible = {"scripts": ("lr", "data"), "sites": ("end_script", "data")}
        return fault not in impossible.get(self._run.kind, ("end_script",))

    def _pass_time(self) -> None:
        dice = self._secret_rng
        if (chance := dice.random()) < 0.45:
            events = EVENTS + END_EVENTS * bool(self._run.length or ("finish",) in self._actions)
            self._actions += [("wait_for", dice.choice(events)), ("wait", round(dice.uniform(0.0, 1.5), 1))]
        else:
            self._actions.append(
                ("wait", round(dice.uniform(0.5, 20.0) if chance < 0.88 else dice.uniform(40, 100), 1))
            )

    def _add_fault(self, fault: str) -> None:
        dice = self._secret_rng
        peer = dice.choice(list(self._peers))
        # `llm-node train` runs the bootstrap node and a peer on one laptop.
        nodes = dice.choice([[peer], [peer], [ORGANISER_NAME], [ORGANISER_NAME, "a"]])
        match fault:
            case "stop" | "kill":
                self._add_lasting(nodes, begin=fault, end="start")
            case "suspend":
                self._add_lasting(nodes, begin="suspend", end="wake")
            case "pause":
                self._add_lasting([peer], begin="pause", end="resume")
            case "vanish" if peer != "a":
                self._actions.append(("vanish", peer))
            case "disk":
                self._add_lasting(nodes, begin="fill_disk", end="free_disk")
            case "end_script":
                self._add_lasting([peer], begin="end_script", end="start")
            case "lost_home" if not any(action[0] == "lose_home" for action in self._actions):
                self._add_lasting(nodes[:1], begin="lose_home", end="start")
            case "partition":
                self._actions.append(("partition", nodes))
                self._repairs.append([("heal",)])
            case "clock":
                error_s = dice.choice([-3600, -40, 8, 40, 3600])
                self._actions += [("set_clock", name, error_s) for name in nodes]
                self._repairs.append([("set_clock", name, 0) for name in nodes])
            case "uplink":
                self._actions.append(("slow_uplink", nodes[-1], dice.choice([500, 3000, 20_000])))
                self._repairs.append([("fast_uplink", nodes[-1])])
            case "absence":
                self._add_absence()
            case "night":
                everything = [ORGANISER_NAME, *self._peers]
                self._actions += [*(("suspend", name) for name in everything), ("wait", dice.choice([700, 4000]))]
                self._actions += [("wake", name) for name in everything]
            case "return":
                self._actions += [("wait_for", "finished"), ("wait", dice.choice([1, 30])), ("start", peer)]
            case "lr":
                self._actions.append(("amend_lr", dice.choice([0.001, 0.004])))
            case "pace":
                self._actions.append(("amend_pace", dice.choice([3.0, 12.0, "auto"])))
            case "length" if self._run.unit == "epochs":
                self._actions.append(("amend_length", dice.randint(1, 4), "epochs"))
            case "length":
                self._actions.append(("amend_length", *self._choose_length(factor=2)))
            case "data":
                self._actions.append(("amend_data",))
            case "rollback":
                self._actions.append(("rollback", dice.choice([0, 1, 1, 3])))
            case "finish":
                self._actions.append(("finish",))

    def _add_lasting(self, nodes: list[str], *, begin: str, end: str) -> None:
        self._actions += [(begin, name) for name in nodes]
        self._repairs.append([(end, name) for name in nodes])

    def _add_late_return(self) -> None:
        """Some or all machines stop, and one of them returns late. A newcomer may join meanwhile."""
        dice = self._secret_rng
        while self._repairs:
            self._actions += self._repairs.pop()
        names = dice.sample(list(self._peers), len(self._peers))
        late, *early = dice.choice([names, [*names, ORGANISER_NAME], names[:1]])
        self._actions += [("wait_for", "step"), ("wait", dice.randint(40, 100))]
        for name in dice.sample([late, *early], 1 + len(early)):
            self._actions += [(dice.choice(["stop", "stop", "stop", "kill"]), name), ("wait", dice.choice([0, 0, 8]))]
        self._actions.append(("wait", dice.choice([1, 60, 700]) if early else 0))
        if dice.random() < 0.4:
            self._peers["n"] = self._peers[late].model_copy(update={"room": dice.randint(1, self._run.num_stages)})
            early.append("n")
        self._actions += [("start", name) for name in early]
        self._actions += [("wait", dice.choice([10, 40, 70, 130])), ("start", late)]

    def _add_absence(self) -> None:
        """The organiser's laptop is away while the others finish. It then goes on alone, until they return."""
        begin, end = self._secret_rng.choice([("stop", "start"), ("suspend", "wake")])
        laptop = [ORGANISER_NAME, "a"]
        self._actions += [(begin, name) for name in laptop]
        self._actions += [("wait_for", "finished"), ("wait", 5)]
        self._actions += [(end, name) for name in laptop]
        self._repairs.append([("start", name) for name in self._peers if name != "a"])
