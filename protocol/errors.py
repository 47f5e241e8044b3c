"""The errors that this project raises on purpose, in one tree.

    LlmNodeError
    ├── UserError            the user's input or machine is at fault; the message is one line: cause, then remedy
    │   ├── OutOfMemoryError       not enough memory to train; perhaps another program has it for some time
    │   ├── DataError              text, tokens, a tokenizer or a setting cannot be used
    │   ├── VersionError           this node or another one must be upgraded
    │   └── CheckpointError        weights or a checkpoint cannot be read or written, or are damaged
    ├── ProtocolError        another peer broke the rules
    └── TransportError       the network failed; no peer is to blame
        ├── PeerUnreachableError   no connection, or the peer does not serve this protocol
        ├── StreamClosedError      the stream ended before all data was sent or received
        └── DeadlineError          the operation took longer than we allow

Bugs raise other exceptions (AssertionError, TypeError, …), which only the outermost function of a task may catch.
Errors of other libraries are translated into this tree in one place per library.
"""

import re
from typing import TYPE_CHECKING

from protocol.helpers.safe_text import escaped

if TYPE_CHECKING:
    from pydantic import ValidationError


class LlmNodeError(Exception):
    """Root of the tree."""


class UserError(LlmNodeError, ValueError):
    """Bad input, bad configuration or a problem of this machine. Users see the message alone, without a traceback."""


class OutOfMemoryError(UserError):
    """There is not enough memory to train. It can help to try again later, because another program may have it now."""


class DataError(UserError):
    """Text, tokens, a tokenizer or a setting cannot be used."""


class NoGgufError(DataError):
    """This program cannot write a model as GGUF. The message has only the cause; `export` adds the remedy."""


class CheckpointError(UserError):
    """Weights or a checkpoint cannot be read or written, or are damaged."""


class VersionError(UserError):
    """Two versions of llm-node cannot work together. The message says which side must upgrade, and how."""


class ProtocolError(LlmNodeError):
    """Another peer sent something that the protocol forbids.

    Args:
        reason: what was wrong, in a few words. Text that the peer has sent must be escaped in it.
        peer: id of the peer that sent it, if known.
    """

    def __init__(self, reason: str, *, peer: str | None = None) -> None:
        super().__init__(reason)
        self.reason = reason
        self.peer = peer


class TransportError(LlmNodeError):
    """The network failed."""


class PeerUnreachableError(TransportError):
    """No connection could be made, or the peer does not serve the requested protocol."""


class NoWayError(PeerUnreachableError):
    """A peer without an open port cannot be reached. The message names the side that is at fault, and the remedy.

    Args:
        may_pass: whether the same attempt may work a little later.
    """

    def __init__(self, message: str, *, may_pass: bool = False) -> None:
        super().__init__(message)
        self.may_pass = may_pass


class StreamClosedError(TransportError):
    """The stream ended or was reset before all data was sent or received."""


class DeadlineError(TransportError):
    """The operation took longer than we allow."""


def first_leaf(error: BaseException) -> BaseException:
    """The first error inside nested exception groups; any other error is returned unchanged."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def one_line(error: BaseException) -> str:
    """The first line of another library's error, short and safe to print inside our own message.

    A line that ends with a colon is joined with the next. Semicolons are replaced, because ours begin the remedy.
    """
    line = re.sub(r": *\n\s*", ": ", str(error).strip()).partition("\n")[0]
    return escaped(line.replace(";", ","), max_chars=200) or type(error).__name__


def first_problem(error: ValidationError, prefix: str, *, remedy: str = "; correct it") -> str:
    """The first invalid field of a file or message, in one printable line.

    Args:
        prefix: the file or message, named at the start of the line.
        remedy: added to pydantic's messages, since ours have their own; empty for data that the reader cannot correct.
    """
    problem = error.errors(include_url=False, include_input=False)[0]
    message = problem["msg"].removeprefix("Value error, ")
    if problem["type"] == "extra_forbidden":
        message = "unknown key; remove it or check its spelling" if remedy else "unknown key"
    elif problem["type"] == "missing":
        message = "missing; add it" if remedy else "missing"
    elif problem["type"] != "value_error":
        message += remedy
    if problem["loc"]:
        message = f"{'.'.join(map(str, problem['loc']))}: {message}"
    more = error.error_count() - 1
    return f"{prefix}: {escaped(message)}" + (f" (and {more} more)" if more else "")


def is_out_of_memory(error: BaseException) -> bool:
    """Whether torch or Python could not allocate memory. For a group, this must hold for all its errors."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_out_of_memory, error.exceptions))
    if isinstance(error, MemoryError | OutOfMemoryError) or type(error).__name__ == "OutOfMemoryError":  # torch's
        return True
    signs = (
        "DefaultCPUAllocator",
        "out of memory",  # all GPUs
        "ALLOC_FAILED",  # cuBLAS and hipBLAS
        "OUT_OF_DEVICE_MEMORY",  # XPU
        "Invalid buffer size",  # MPS
    )
    return isinstance(error, RuntimeError) and any(sign in str(error) for sign in signs)
