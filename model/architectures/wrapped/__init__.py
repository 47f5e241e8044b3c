"""Causal language models that `transformers` computes for us: all families but the four of model/architectures/transformer.py.

Start with wrapped_model.py, which makes such a model look like ours to the rest of the program. network.py builds it from its
settings. Those come from the organiser, so trial.py first tries them in a process with limits. model/formats/
reads and writes the published format. Only runs of such models need `transformers`, so it is imported inside functions.
"""
