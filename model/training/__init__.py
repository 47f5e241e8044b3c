"""Training on one machine: gradients, optimizers, precision and memory. Start with gradients.py."""
