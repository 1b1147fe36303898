"""Connections to the daemons of other hosts, through ssh or TLS.

A client gets one end of a socket pair, and a thread relays the bytes (`tunnel`). So the clients
speak the control protocol as they do locally, with any event loop or none. `hosts` chooses the
host, and ends the connections to one that has failed. The client then retries as it does after a
restart of its daemon.
"""
