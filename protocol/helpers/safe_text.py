"""Makes text from other peers or from files safe to show. It may contain line breaks or terminal commands."""

import re

_CONTROLS = r"\x00-\x08\x0e-\x1f\x7f-\x9f"
_SPELLING = re.compile(
    r"(?<=[^\x00-\x9f])[\u200c\u200d]"  # joiners, as in Persian and in emoji; after ASCII they only make lookalikes
    r"|(?<=\U0001f3f4)[\U000e0061-\U000e007a]{4,6}\U000e007f"  # the flag of a region
    r"|[\xa0\u202f\u3000]"  # the spaces of French and of Japanese
    r"|(?P<other>.)",
    re.DOTALL,
)


def printable(text: str) -> str:
    """Replace controls, escapes and bidirectional marks by ·, but keep what names are spelled with. The length stays."""
    if text.isprintable():
        return text
    return _SPELLING.sub(lambda match: "·" if match["other"] and not match[0].isprintable() else match[0], text)


def no_command(name: str) -> str:
    """The name, changed only if a terminal would complete a part of it as a command (llm_node/cli/pasting.py)."""
    return name.replace("`llm-node", "'llm-node")


def escaped(text: str, max_chars: int = 300) -> str:
    """Write unprintable characters as Python's escapes, so that a reader can find them, and cut to `max_chars`."""
    shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[: max_chars + 1])
    return shown if len(shown) <= max_chars else shown[: max_chars - 1] + "…"


def has_controls(text: str) -> bool:
    """Whether the text has a character that can command a terminal. Tabs, line breaks and form feeds do not count."""
    return re.search(f"[{_CONTROLS}]", text) is not None


def without_controls(text: str) -> str:
    """Like `printable`, for a text of several lines. It keeps all spaces, and the joiners of emoji and of Persian."""
    return re.sub(rf"[{_CONTROLS}\u202a-\u202e\u2066-\u2069]|\r(?!\n)", "·", text)
