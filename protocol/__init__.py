"""What peers send to each other, and the networks that carry it. This package does not import torch.

Start with wire/transport.py, the interface that libp2p/ (the real network) and simulated/ implement. run/ describes a
run, discovery/ finds its peers, and blobs/ stores and sends its files. docs/reference/protocol.md has the wire formats.
deadlines.py has the timeouts, and helpers/ has general code that all higher packages use.
"""
