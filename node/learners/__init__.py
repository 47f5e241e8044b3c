"""The kinds of learner (node/rounds/learner.py): a full model, a cluster, a pipeline stage and a user's script."""
