"""Causal language models that `transformers` computes for us: all families but the four of model/transformer.py.

Start with wrapped_model.py, which makes such a model look like ours to the rest of the program. network.py builds it from its
settings. Those come from the organiser, so trial.py first tries them in a process with limits. importing.py and exporting.py
read and write the published format. Only runs of such models need `transformers`, so it is imported inside functions.
"""
