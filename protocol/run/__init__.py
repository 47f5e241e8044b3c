"""The signed documents of a run: its settings (start with manifest.py), its members and its progress."""
