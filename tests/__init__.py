"""The tests and benchmarks."""

import os

# No test or benchmark may reach the real public network. Tests that need one start their own (tests/net/internet.py).
os.environ["LIBP2P_BOOTSTRAP_PEERS"] = ""
