"""A peer, and what all nodes share. Start with peer/peer.py; docs/architecture.md has the map."""
