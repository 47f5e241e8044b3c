"""Which data a peer trains on next, how it downloads the files of a run, and what they cost. Start with batches.py."""
