"""The attackers and the swarm of the benchmark `attack`."""
