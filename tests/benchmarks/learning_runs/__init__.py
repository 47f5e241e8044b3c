"""The runs and the texts of the benchmark `learning`."""
