"""Makes text from other peers or from files safe to show. It may contain line breaks or terminal commands."""


def printable(text: str) -> str:
    """Replace all characters that are not printable (controls, escapes, bidirectional marks) by ·. The length stays."""
    return text if text.isprintable() else "".join(char if char.isprintable() else "·" for char in text)


def escaped(text: str, max_chars: int = 300) -> str:
    """Write these characters as Python's escapes instead, so that a reader can find them, and cut to `max_chars`."""
    shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[: max_chars + 1])
    return shown if len(shown) <= max_chars else shown[: max_chars - 1] + "…"
