"""Text from strangers cannot control a terminal."""

from protocol.helpers.safe_text import escaped, printable


def test_control_characters_are_replaced_or_escaped() -> None:
    assert printable("ä\n\x1b[2J\u202e") == "ä··[2J·"
    assert escaped("ä\n\x1b[2J\u202e") == r"ä\n\x1b[2J\u202e"


def test_escaped_text_is_cut_after_escaping() -> None:
    assert escaped("abcde", 5) == "abcde"
    assert escaped("abcdef", 5) == "abcd…"
    assert escaped("\n\n\n", 5) == r"\n\n…"
