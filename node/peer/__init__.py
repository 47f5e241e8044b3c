"""A training peer, as `llm-node join` runs it.

Start with peer.py. node/join.py finds the run and creates the peer, and lifecycle.py has the peer's states.
"""
