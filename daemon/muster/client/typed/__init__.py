"""The methods of a client by name, with their types: `store`, `programs`, `cluster`, `requests`.

Two things are generated: run `make update-client` after a change of what they come from. `requests`
has a method for each request that has a description in `METHODS`. The folder `blocking` has the
same methods as this one, without `async`.
"""
