"""Runs with a custom model, which users train in their own scripts. The script's side is the package `llm_node`.

Start with script_learner.py.
"""
