"""The language model and what is needed to train it on one machine. Nothing here talks to other peers.

Start with transformer.py. data/ turns text into batches, and formats/ reads and writes weights.
"""
