"""The bootstrap node, with which an organiser creates, publishes and controls a run.

Start with serve.py (`llm-node bootstrap`). creation/ prepares a run, checkpoints/ approves the peers' weights, and
controls.py has invitations, rollback and the end of a run.
"""
