"""Tests of the Python API (llm_node/), of its peer (node/learners/script/) and of docs/examples."""
