"""Runs the processes of agents, and provides their code and environments."""
