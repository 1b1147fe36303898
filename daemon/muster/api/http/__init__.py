"""The HTTP and JSON API: a starlette application that passes requests on to the daemon."""
