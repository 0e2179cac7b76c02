"""Model serving: `@app.model` declares an inference service with dynamic batching and autoscaled replicas.

Every node that declares a model serves its name with a `Router`, and may load it as a `ModelReplica`. Each replica's
state is a label in the registry, so the nodes agree on placement without a coordinator.
"""

__all__ = ()
