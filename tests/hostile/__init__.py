"""Generated tests: extreme but valid input from a hostile organiser or member. Start with extremes.py."""
