"""Training data, from text files to batches of tokens.

Read the files in the order in which the data passes them: corpus.py, shards.py, batches.py.
"""
