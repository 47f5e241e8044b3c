"""The parts from which model/transformer.py builds the decoder.

Start with attention.py.
"""
