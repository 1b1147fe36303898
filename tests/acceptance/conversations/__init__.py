"""A class of agents with much data, for the tests `pages` and `conversations` and a benchmark."""
