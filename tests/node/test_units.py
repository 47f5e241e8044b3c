"""Numbers for people."""

from node.units import count, done_text, duration, left_text, size


def test_the_time_after_the_training_is_not_called_left() -> None:
    texts = [(done_text(done), left_text(21.0, done_fraction=done)) for done in (0.999, 1.0)]
    assert texts == [("99 % done", "about 21 s left"), ("training is done", "final model in about 21 s")]


def test_numbers_are_shortened_and_have_suitable_units() -> None:
    big = {
        0: "0",
        9999: "9,999",
        9999.6: "10k",
        12_345: "12.3k",
        999_499: "999k",
        999_600: "1M",
        1.1e9: "1.1B",
        1e11: "100B",
        3.2e15: "3,200T",
    }
    sizes = {0: "0 B", 999: "999 B", 999.7: "1.00 kB", 1000: "1.00 kB", 123_456_789: "123 MB"}
    durations = {-1: "0 s", 0.4: "0 s", 119: "119 s", 120: "2 min", 7199: "120 min", 7200: "2 h", 172_800: "2 days"}
    for written, expected in ((count, big), (size, sizes), (duration, durations)):
        assert {number: written(number) for number in expected} == expected
