"""Training on one machine: the step, gradients, optimizers, precision and memory.

Start with `FullModelTrainer.step` in trainer.py. learning_rate.py has all factors of the learning rate.
"""
