"""The `llm-node` command line, with everything that it prints.

Start with app.py, which lists the commands. Their code is in commands/.
"""
