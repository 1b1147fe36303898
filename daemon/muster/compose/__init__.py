"""The parts of `muster import-compose`: from compose files to the declaration of a group."""
