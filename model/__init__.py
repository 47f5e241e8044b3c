"""A language model on one machine. Nothing here talks to other peers.

architectures/ has the neural networks, and training/ the training step. data/ turns text into batches, formats/ reads and
writes weights, and hardware/ finds devices and free memory.
"""
