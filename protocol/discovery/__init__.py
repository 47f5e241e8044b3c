"""Finds the peers of a run in the DHT, and tests whether they can be reached. Start with directory.py."""
