"""The learners of language models, and what they need: batches, gradients, precision and memory.

Start with `WholeLearner.step` in whole_learner.py. node/peer/choose_recipe.py chooses the settings for this machine.
"""
