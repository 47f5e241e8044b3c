"""A peer, and what all nodes share. Start with peer/peer.py; docs/contributors/architecture.md has the map."""
