"""Runs the real commands, and lets only transformers, peft, llama.cpp and Ollama judge the exports.

Start with cases.py, and then read checks.py. tests/net/test_delivery.py has the cases that run for each change or every
night, and test_release.py has the others.
"""
