"""Streams between peers (start with transport.py), the messages on them, and their limits."""
