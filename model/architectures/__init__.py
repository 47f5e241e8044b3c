"""The neural networks: our decoder (start with transformer.py), models of `transformers` (wrapped/), and LoRA."""
