"""Makes a failing story shorter and simpler, for as long as it fails in the same way."""

from collections.abc import Callable, Iterator

from tests.faults.story import Story


def shrink(story: Story, *, fails: Callable[[Story], bool]) -> Story:
    """Try one simplification after the other, and keep those that still fail, until none does."""
    passed: set[str] = set()
    while True:
        for simpler in _simplifications(story):
            if (key := simpler.model_dump_json()) in passed:
                continue
            if fails(simpler):
                story = simpler
                break
            passed.add(key)
        else:
            return story


def _simplifications(story: Story) -> Iterator[Story]:
    """The largest ones come first."""
    actions, run = story.actions, story.run
    for name in list(story.peers)[1:]:
        peers = {other: peer for other, peer in story.peers.items() if other != name}
        if sum(peer.room for peer in peers.values()) < run.num_stages:
            continue
        kept = [
            action for action in actions if name not in action and not (action[0] == "partition" and name in action[1])
        ]
        yield story.model_copy(update={"peers": peers, "actions": kept})
    for size in (8, 3, 1):
        for end in range(len(actions), size - 1, -size):
            yield story.model_copy(update={"actions": actions[: end - size] + actions[end:]})
    plain = {
        "max_steps": 0,
        "min_peers": 1,
        "num_slices": 1,
        "pace_adapts": False,
        "kind": "pretraining" if run.kind == "adapters" else run.kind,
    }
    for setting, value in plain.items():
        if getattr(run, setting) != value:
            yield story.model_copy(update={"run": run.model_copy(update={setting: value})})
