"""The rival of the benchmark `inference`."""
