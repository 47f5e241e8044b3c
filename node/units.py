"""Formats counts, sizes, durations and losses for people."""

import math
from collections.abc import Iterable, Mapping


def count(number: float) -> str:
    """A number in full below ten thousand, then as 12.3k, 1.23M, 1.1B and so on."""
    if number < 9_999.5:
        return f"{number:,.0f}"
    text = _format_with_unit(number, ("k", "M", "B", "T"))
    return text[:-1].rstrip("0").rstrip(".") + text[-1] if "." in text else text


def size(num_bytes: float) -> str:
    """A number of bytes in decimal units, which are usual for networks."""
    return (
        f"{num_bytes:.0f} B" if num_bytes < 999.5 else _format_with_unit(num_bytes, (" kB", " MB", " GB", " TB", " PB"))
    )


def gibibytes(num_bytes: float) -> str:
    """An amount of memory, in the unit of `join --memory`."""
    return f"{num_bytes / 2**30:.{2 if num_bytes < 2**30 else 1}f} GiB"


def needed_gibibytes(num_bytes: float) -> str:
    """Like `gibibytes`, but rounded up, so that this much memory is enough."""
    step_bytes = 2**30 / (100 if num_bytes < 2**30 else 10)
    return gibibytes(math.ceil(num_bytes / step_bytes) * step_bytes)


def rate(bytes_per_s: float) -> str:
    """A bandwidth, in Mbit/s."""
    mbit = bytes_per_s / 125_000
    return f"{mbit:,.{2 if mbit < 1 else 1 if mbit < 10 else 0}f} Mbit/s"


def duration(seconds: float) -> str:
    """Seconds in the largest unit of which there are at least two: 95 s, 12 min, 3 h, 4 days."""
    for limit_s, unit_s, unit in ((120, 1, "s"), (7_200, 60, "min"), (172_800, 3_600, "h")):
        if seconds < limit_s:
            return f"{max(seconds, 0.0) / unit_s:.0f} {unit}"
    return f"{seconds / 86_400:.0f} days"


def time_use_text(time_s: Mapping[str, float]) -> str:
    """A total and its parts, the largest first: 8 min (gradients 90 %, waiting 10 %)."""
    total_s = sum(time_s.values())
    names = sorted((name for name in time_s if time_s[name]), key=lambda name: -time_s[name])
    parts = ", ".join(f"{name} {100 * time_s[name] / total_s:.0f} %" for name in names)
    return f"{duration(total_s)} ({parts})" if parts else duration(total_s)


def length_text(seconds: float) -> str:
    """The length of a run. It is like `duration`, but days may have decimals."""
    if seconds == 86_400:
        return "1 day"
    return duration(seconds) if seconds < 172_800 else f"{round(seconds / 86_400, 1):,g} days"


def epochs_text(epochs: float) -> str:
    """A number of epochs with at most two decimals: 3, 0.5, 1.25."""
    return f"{epochs:.2g}" if 0.0 < epochs < 0.01 else f"{epochs:,.2f}".rstrip("0").rstrip(".")


def site_epochs_text(epochs: float) -> str:
    """The length of a run on local data."""
    return f"{epochs_text(epochs)} epoch{'s' * (epochs != 1)} of each site's data"


def epochs_done_text(done: float, planned: float | None) -> str:
    """The progress in epochs, such as "1.25 of 3 epochs"."""
    return f"{done:,.2f}{'' if planned is None else f' of {epochs_text(planned)}'} epochs"


def _format_with_unit(number: float, units: tuple[str, ...]) -> str:
    """`number` in the smallest unit in which it stays below a thousand, with three digits."""
    for power, unit in enumerate(units, start=1):
        scaled = number / 1000**power
        if scaled < 999.5:
            digits = 2 if scaled < 9.995 else 1 if scaled < 99.95 else 0
            return f"{scaled:.{digits}f}{unit}"
    return f"{number / 1000 ** len(units):,.0f}{units[-1]}"


def loss_text(loss: float | None) -> str:
    """A loss with three decimals, or with three digits if it is very small or large. A dash if there is none."""
    if loss is None:
        return "–"
    return f"{loss:.3f}" if 0.1 <= abs(loss) < 1000 or loss == 0 else f"{loss:.3g}"


def losses_text(
    training: float | None, heldout: float | None, *, heldout_round: int | None, evaluation_set: str
) -> str:
    """The losses as text, such as "loss 3.250 training, 3.012 held-out in round 4". The held-out loss can be
    old. A missing loss is left out."""
    named = (("training", training), (f"{evaluation_set} in round {heldout_round}", heldout))
    parts = [f"{loss_text(loss)} {name}" for name, loss in named if loss is not None]
    return f"loss {', '.join(parts)}" if parts else ""


def done_text(fraction: float | None) -> str:
    """The progress as text, such as "34 % done"; empty for a run without an end. It is rounded down, and never
    100 %, because the run goes on after its training."""
    if fraction is None:
        return ""
    return f"{int(100 * fraction)} % done" if fraction < 1.0 else "training is done"


def left_text(left_s: float, *, done_fraction: float | None) -> str:
    """The time until a run has its final model. After the training, that is the time for measuring and agreeing."""
    if done_fraction is not None and done_fraction >= 1.0:
        return f"final model in about {duration(left_s)}"
    return f"about {duration(left_s)} left"


def accuracy_text(fraction: float) -> str:
    """The accuracy of a run with DPO on its pairs."""
    return f"{100 * fraction:.0f} % accuracy"


def speed_text(per_s: float) -> str:
    """Like `count`, but a small number has one decimal. A custom run may train less than one of its units per second."""
    return f"{per_s:.1f}" if 0 < per_s < 10 else count(per_s)


def peers_text(number: int) -> str:
    """`1 peer`, `2 peers`."""
    return f"{number} peer{'s' * (number != 1)}"


def format_ranges(noun: str, numbers: Iterable[int]) -> str:
    """Numbers as ranges, such as "stage 4", "stages 0–2, 5" or "no stages"."""
    known = set(numbers)
    firsts = sorted(number for number in known if number - 1 not in known)
    lasts = sorted(number for number in known if number + 1 not in known)
    ranges = (str(first) if first == last else f"{first}–{last}" for first, last in zip(firsts, lasts, strict=True))
    return f"{noun}{'s' * (len(known) > 1)} {', '.join(ranges)}" if known else f"no {noun}s"
