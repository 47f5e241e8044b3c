"""The tasks and the rival of the benchmark `outcomes`."""
