"""Tracing with retroactive sampling, and the cluster's errors grouped by place.

Every node records its recent spans in a ring buffer (`fdn.messages.spans`). A *symptom*, such as a slow or failed call,
makes the node fetch that trace's spans from the other nodes' rings, and keep the trace.
"""

__all__ = ()
