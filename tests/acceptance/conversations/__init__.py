"""The acceptance test `conversations`: far more data of agents than fits a daemon's memory."""
