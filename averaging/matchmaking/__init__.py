"""Finds the partners of a round, without a coordinator.

Start with pairing.py, which ranks the candidates. search.py sends proposals, and proposals.py receives them.
"""
