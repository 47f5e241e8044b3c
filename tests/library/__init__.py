"""Tests of the Python API (llm_node/), of its peer (node/script/) and of docs/examples."""
