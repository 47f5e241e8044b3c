"""How long a run takes on the assumed peers, and whether its length suits its data and a swarm."""

import math
from dataclasses import replace

from bootstrap.creation.run_length import default_epochs
from llm_node.estimate.forecast import Budget, outlook
from llm_node.estimate.peer_kinds import PEER_KINDS
from model.data.mixing import MAX_EPOCHS
from node.units import count, duration, epochs_text, length_text
from protocol.deadlines import DAY_S
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

MIN_PERIODS = 20
"""If each weight is averaged less often in the whole run, the peers mostly train alone. This is a rule of thumb."""
_GPU = PEER_KINDS["rtx3060"]


def whole_run(manifest: Manifest, budget: Budget) -> Budget:
    """The budget with the days that its peers need for the run; unchanged if the run has no end."""
    sync = manifest.sync
    if sync.total_tokens:
        return replace(budget, days=sync.total_tokens / outlook(manifest, replace(budget, days=1.0)).tokens)
    return replace(budget, days=sync.total_s / DAY_S) if sync.total_s else budget


def min_swarm_s(manifest: Manifest) -> float:
    """The duration from which a run gains from a swarm."""
    return MIN_PERIODS * exchange_plan(manifest).num_slices * manifest.sync.starting_round_s


def is_too_short(manifest: Manifest, budget: Budget) -> bool:
    """Whether these peers would finish the run before averaging has helped them much."""
    if manifest.has_local_data and not manifest.sync.total_s:  # sites leave enough time for averaging
        return False
    if not manifest.sync.has_end or outlook(manifest, budget).speedup == 1:  # no peers average
        return False
    return whole_run(manifest, budget).days * DAY_S < min_swarm_s(manifest)


def shortness_warning(manifest: Manifest, budget: Budget) -> str:
    """A warning if the run is too short for these peers, or else for as many GPUs; otherwise empty."""
    on_gpus = replace(budget, kind=_GPU)
    fast = next((case for case in (budget, on_gpus) if is_too_short(manifest, case)), None)
    if fast is None:
        return ""
    needed = f"{duration(min_swarm_s(manifest))} or more"
    takes = duration(whole_run(manifest, fast).days * DAY_S)
    if not manifest.sync.total_tokens:
        return f"Too short to gain from a swarm: the run takes {takes}, but averaging needs {needed}; raise --days"
    peers = f"{fast.num_peers} small {'CPUs' if fast is budget else 'GPUs'}"
    return (
        f"Too short to gain from a swarm{'' if fast is budget else ' of GPUs'}: {peers} would finish in {takes}, but "
        f"averaging needs {needed}; train on more tokens, or on a single {'machine' if fast is budget else 'GPU'}"
    )


def repetition_warning(manifest: Manifest, budget: Budget, *, source_epochs: float) -> str:
    """A warning if the run repeats its data more than MAX_EPOCHS times; otherwise empty. Memorizing needs that.

    Args:
        source_epochs: how often the shards already contain the source that mixing repeats most.
    """
    train_tokens = manifest.data.train_tokens
    budget = whole_run(manifest, budget)
    tokens = manifest.sync.total_tokens or outlook(manifest, budget).tokens
    if manifest.memorizes or not train_tokens or (epochs := source_epochs * tokens / train_tokens) <= MAX_EPOCHS + 0.01:
        return ""
    if epochs <= default_epochs(manifest) + 0.01:  # tiny data needs them for enough steps
        return ""
    reader = "the run reads"
    if not manifest.sync.total_tokens:
        reader = f"in {length_text(budget.days * DAY_S)}, {budget.num_peers} small CPUs may read"
    data = "one source" if source_epochs > 1.005 else "the data"
    times = epochs_text(epochs) if epochs < 100 else count(epochs)
    advised = math.floor(10 * MAX_EPOCHS / source_epochs + 0.01) / 10
    return (
        f"Too much repetition: {reader} {data} {times} times, but more than {MAX_EPOCHS} times help little and can "
        f"overfit; use --epochs {advised:g}, or add more --data"
        + ". If the model must learn every example, add --memorize instead"
        * bool(manifest.sync.total_tokens)
    )
