"""A node's presence in the swarm: its heartbeat, its record, and the services that other nodes use.

Start with service.py. session.py bundles what all parts of a training peer share.
"""
