"""Weights that are stored or handed to other nodes: a peer's checkpoints, the swarm's snapshots, and stage backups.

Start with snapshots.py, then joining.py.
"""
