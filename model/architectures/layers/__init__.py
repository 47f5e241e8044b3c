"""The parts from which model/architectures/transformer.py builds the decoder.

Start with attention.py.
"""
