"""System requests, and the handles that send them from any node or client.

`typed` declares a request, `port` sends it, and `retry` is the one retry loop. `handle` is the base class of the
objects that users hold, and `api_variants` adds the parts' handles to `Node`, `Client` and their blocking
forms.
"""

__all__ = ()
