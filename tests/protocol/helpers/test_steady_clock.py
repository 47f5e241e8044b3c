"""Unix time while the system clock jumps."""

import pytest

from protocol.deadlines import LONG_PATIENCE_S
from protocol.helpers.steady_clock import SteadyClock


class Machine:
    """Its clocks start at Unix time 10,000."""

    def __init__(self) -> None:
        self.elapsed_s = 0.0
        self.error_s = 0.0
        self.clock = SteadyClock(
            system=lambda: 10_000.0 + self.elapsed_s + self.error_s, monotonic=lambda: self.elapsed_s
        )
        self.clock.now_s()

    def shown_error_s(self, *, after_s: float = 0.0) -> float:
        self.clock.now_s()
        self.elapsed_s += after_s
        return self.clock.now_s() - 10_000.0 - self.elapsed_s


@pytest.mark.parametrize(
    ("jump_s", "at_first_s", "later_s"), [(2.0, 2.0, 2.0), (-2.0, -2.0, -2.0), (-600.0, 0.0, 0.0), (600.0, 0.0, 600.0)]
)
def test_small_steps_are_followed_at_once_jumps_ahead_later_and_jumps_back_never(
    jump_s: float, at_first_s: float, later_s: float
) -> None:
    machine = Machine()
    machine.error_s = jump_s
    assert machine.shown_error_s(after_s=LONG_PATIENCE_S - 1.0) == at_first_s
    assert machine.shown_error_s(after_s=1.0) == later_s


def test_a_jump_ahead_is_not_followed_once_the_old_time_is_confirmed() -> None:
    machine = Machine()
    machine.error_s = 600.0
    assert machine.clock.has_unconfirmed_jump
    machine.clock.set_offset(machine.clock.offset_s)
    assert machine.shown_error_s(after_s=2 * LONG_PATIENCE_S) == 0.0


def test_a_system_clock_that_is_set_right_again_is_used_at_once() -> None:
    machine = Machine()
    machine.error_s = -600.0
    machine.shown_error_s()
    machine.error_s = 1.0
    assert machine.shown_error_s() == 1.0
    assert not machine.clock.has_unconfirmed_jump
