"""The few things that the asynchronous client needs from asyncio or trio, in their own terms.

anyio has no callbacks for sockets, and under asyncio its events and cancel scopes cost more than
all the rest of a request.
"""
