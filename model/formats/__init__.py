"""File formats for weights.

Start with weights.py, the safetensors encoding on which checkpoints and Hugging Face folders are built.
"""
