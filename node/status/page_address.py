"""Where the status page listens, and under which names it answers. The option `--http` gives both.

Any web site can let its own name resolve to this machine, and then read the page through the owner's browser (DNS rebinding).
The `Host` header of such a request has that site's name. So the page answers only under IP addresses and known names.
"""

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Self

from protocol.errors import UserError

_NAME = re.compile(r"[a-z0-9_.-]{1,253}")
_HOST_HEADER = re.compile(r"(\[[^\]]*\]|[^:]*)(:[0-9]*)?")


@dataclass(frozen=True, slots=True)
class PageAddress:
    """The value of `--http`. `names` are further host names of the page, such as that of a reverse proxy."""

    host: str
    port: int
    names: tuple[str, ...] = ()
    pasteable: Callable[[str], str] = field(default=str, compare=False)
    """Completes a command in backticks for the owner's shell, as the terminal does (llm_node/cli/pasting.py)."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read `HOST:PORT`, which may be followed by names with commas. Raises UserError for any other text."""
        address, *names = (part.strip() for part in text.lower().split(","))
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or not 0 <= int(port) < 65536 or not all(map(_NAME.fullmatch, names)):
            raise UserError(
                f"--http {text!r} is not HOST:PORT or HOST:PORT,NAME; use one like 127.0.0.1:8080 or "
                "0.0.0.0:8080,status.example.org"
            )
        return cls(host.strip("[]"), int(port), tuple(names))

    @property
    def is_local(self) -> bool:
        """Whether only this machine is meant to reach the page."""
        return not self.names and (self.host in ("localhost", "::1") or self.host.startswith("127."))


def is_own_host(header: str, names: tuple[str, ...]) -> bool:
    """Whether a `Host` header has an IP address, `localhost`, or one of `names`."""
    if (match := _HOST_HEADER.fullmatch(header.lower())) is None:
        return False
    host = match[1].removesuffix(".")
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return host == "localhost" or host in (name.lower().removesuffix(".") for name in names)
    return True
