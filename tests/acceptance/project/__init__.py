"""A compose project is deployed and released by one command, without a registry."""
