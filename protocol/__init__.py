"""What peers send to each other, and the networks that carry it. This package does not import torch.

Start with transport.py, the interface that libp2p/ (the real network) and simulated/ implement. manifest.py describes a
run, directory.py finds its peers, and blobs.py stores its files. docs/protocol.md has the wire formats.
helpers/ has general code that all higher packages use.
"""
