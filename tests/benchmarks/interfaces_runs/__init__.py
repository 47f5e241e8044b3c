"""The programs that the benchmark `interfaces` starts: the rival, and scripts that time what is not a command."""
