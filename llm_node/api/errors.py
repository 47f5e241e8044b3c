"""The exceptions of the public API."""


class SwarmError(RuntimeError):
    """Taking part in the run has failed. The message is one line with the cause and the remedy."""


class RunEnded(Exception):
    """The run is over. `Swarm.step` raises this to end the training loop, and the `with` block catches it."""
