"""Text from strangers cannot control a terminal."""

import pytest

from protocol.helpers.safe_text import escaped, printable


def test_control_characters_are_replaced_or_escaped() -> None:
    assert printable("ä\n\x1b[2J\u202e") == "ä··[2J·"
    assert escaped("ä\n\x1b[2J\u202e") == r"ä\n\x1b[2J\u202e"


def test_escaped_text_is_cut_after_escaping() -> None:
    assert escaped("abcde", 5) == "abcde"
    assert escaped("abcdef", 5) == "abcd…"
    assert escaped("\n\n\n", 5) == r"\n\n…"


@pytest.mark.parametrize(
    "name",
    [
        "علی\u200cرضا",
        "\N{WOMAN}\u200d\N{PERSONAL COMPUTER}",
        "\U0001f3f3\ufe0f\u200d\N{RAINBOW}",
        "\U0001f3f4\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",
        "山田\u3000太郎",
    ],
)
def test_the_spelling_of_a_name_stays(name: str) -> None:
    assert printable(name) == name
    assert printable(f"{name}\x1b") == f"{name}·"


def test_invisible_characters_cannot_make_a_copy_of_a_latin_name() -> None:
    assert printable("an\u200dna\U000e0061") == "an·na·"
