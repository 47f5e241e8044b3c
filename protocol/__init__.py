"""What peers send to each other, and the network that carries it. This package does not import torch.

Start with wire/transport.py, the interface that libp2p/ implements. run/ describes a
run, discovery/ finds its peers, and blobs/ stores and sends its files. docs/protocol.md has the wire formats.
deadlines.py has the timeouts, and helpers/ has general code that all higher packages use.
"""
