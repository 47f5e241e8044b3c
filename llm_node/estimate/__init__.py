"""`llm-node estimate`: what a run would need and achieve, before it is made. Start at forecast.py."""
