"""Makes text from other peers or from files safe to show. It may contain line breaks or terminal commands."""

import re

_CONTROLS = r"\x00-\x08\x0e-\x1f\x7f-\x9f"


def printable(text: str) -> str:
    """Replace all characters that are not printable (controls, escapes, bidirectional marks) by ·. The length stays."""
    return text if text.isprintable() else "".join(char if char.isprintable() else "·" for char in text)


def escaped(text: str, max_chars: int = 300) -> str:
    """Write these characters as Python's escapes instead, so that a reader can find them, and cut to `max_chars`."""
    shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[: max_chars + 1])
    return shown if len(shown) <= max_chars else shown[: max_chars - 1] + "…"


def has_controls(text: str) -> bool:
    """Whether the text has a character that can command a terminal. Tabs, line breaks and form feeds do not count."""
    return re.search(f"[{_CONTROLS}]", text) is not None


def without_controls(text: str) -> str:
    """Like `printable`, for a text of several lines. It keeps all spaces, and the joiners of emoji and of Persian."""
    return re.sub(rf"[{_CONTROLS}\u202a-\u202e\u2066-\u2069]|\r(?!\n)", "·", text)
