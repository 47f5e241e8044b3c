"""Tests that this version still works with the data of earlier ones. Start with record.py."""
