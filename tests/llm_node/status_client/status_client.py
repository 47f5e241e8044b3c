"""A program that asks peers for their status.

It reads lines with a JSON list of a timeout in seconds and addresses, and answers each with a list of outcomes. When its
input is closed, it prints the slow packages that it has imported.
"""

import json
import sys

from llm_node.status_client.fetch import fetch_status
from llm_node.status_client.inquiry import Inquiry
from protocol.errors import LlmNodeError
from protocol.identity import Identity


def ask(address: str, timeout_s: float) -> dict[str, object]:
    """The status document of a peer, or the error. `address` may be several addresses with spaces."""
    inquiry = Inquiry(addresses=address.split(), member=Identity.generate(bytes(32)))  # the organiser of the samples
    try:
        return {"document": fetch_status(inquiry, timeout_s=timeout_s).model_dump(mode="json")}
    except LlmNodeError as error:
        return {"error": type(error).__name__, "text": str(error)}


if __name__ == "__main__":
    for line in sys.stdin:
        timeout_s, *addresses = json.loads(line)
        sys.stdout.write(json.dumps([ask(address, timeout_s) for address in addresses]) + "\n")
        sys.stdout.flush()
    sys.stdout.write(json.dumps([name for name in ("torch", "numpy") if name in sys.modules]))
