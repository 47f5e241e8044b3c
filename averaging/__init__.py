"""Averaging weights with other peers at the end of each round.

Start with replica.py, which cuts the weights into slices, and slice.py, which has the averaging rule. Then read
averager.py, which finds partners and gets their weights.
exchange.py and pairing.py are its state machines, without input or output.
"""
