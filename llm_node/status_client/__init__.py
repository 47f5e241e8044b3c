"""Asks a node for its status or its pipeline plan, without joining the run. Start with fetch.py."""
