"""The model families that are tested. table.py has one row for each, and publishing.py writes a row as a model's folder."""
