"""Decides whether a peer is *cut off*: other trusted peers train, but their training does not reach its weights.

Such a peer ignores the others' ledgers, and they ignore its own (run_facts.py). Otherwise each side would skip the data that
the other has used, and no weights would be trained on all of it.

    it begins   after many rounds without an average with a trusted peer, or if the run is over without finished weights
    it ends     with such an average, when no other trusted peer trains, or when a stage peer's pipeline starts again
"""

MAX_PERIODS_WITHOUT_AVERAGE = 8
"""A peer is cut off after this long without an average. In multiples of `ExchangePlan.planned_period_s`."""


class CutOff:
    """The state of one node. It lasts over all training phases."""

    def __init__(self) -> None:
        self._is_active = False
        self._num_lonely_rounds = 0

    @property
    def is_active(self) -> bool:
        """Whether this peer is cut off."""
        return self._is_active

    def count_lonely_round(self, *, max_rounds: int) -> None:
        """Note a round in which this peer has tried to average, and has used no update of the other trusted peers."""
        self._num_lonely_rounds += 1
        self._is_active |= self._num_lonely_rounds > max_rounds

    def restart_count(self) -> None:
        """Note that a training phase begins. Earlier rounds say nothing about its weights."""
        self._num_lonely_rounds = 0

    def note_missed_final_model(self) -> None:
        """Note that the run is over, and that this peer has neither made nor received finished weights."""
        self._is_active = True

    def reset(self) -> None:
        """Note that this peer shares its training with the other trusted peers, or that there are none."""
        self._is_active = False
        self._num_lonely_rounds = 0
