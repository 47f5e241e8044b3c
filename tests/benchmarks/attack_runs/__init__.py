"""The attackers, the swarm and the audits of the benchmark `attack`."""
