"""Checks the weights of the peers, approves good ones, and writes sample texts with them. Start with approval.py."""
