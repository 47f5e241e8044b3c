"""A node's presence in the swarm: its heartbeat, its record, its clock, and where the run stands.

Start with swarm_node.py. session.py bundles what all parts of a training peer share.
docs/contributors/architecture.md lists what each object holds.
"""
