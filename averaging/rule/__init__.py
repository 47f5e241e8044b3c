"""The averaging rule: outer momentum, then a weighted mean with a few partners. It has no network code.

Start with slice.py, which has the formula. replica.py cuts the weights into slices.
"""
