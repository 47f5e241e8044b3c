"""The status page, which a bootstrap node or any peer can serve. This package does not import torch.

Start with document.py, the schema of everything that is shown. store.py keeps the records of the peers, summary.py builds
the document from them, timeline.py keeps the loss curve, and web.py serves it all.
lineage.py decides what a rollback has discarded, and learning.py whether the model learns.
totals.py defines credit and progress, and next_step.py says what each viewer can do. The page begins in static/app.js.
For a model in stages, machines.py folds the records of each machine into one, and pipeline.py finds the bottleneck.
"""
