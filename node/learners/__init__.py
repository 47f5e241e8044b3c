"""The kinds of learner (node/rounds/learner.py): a full model, a cluster and a user's script. See also node/pipeline/."""
