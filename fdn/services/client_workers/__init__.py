"""Clients as task workers and durable consumers, in any language.

The client's node acts as its proxy: it pulls the tasks or events, and sends each to the client as a CALL. So a client
only has to reply to CALLs, and needs no protocol for tasks or streams.
"""

__all__ = ()
