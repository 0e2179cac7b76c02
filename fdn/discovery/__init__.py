"""Node discovery: finds the addresses of nodes to join, in DNS, files, Kubernetes, Consul, etcd or by multicast.

A setting names the *sources* as URLs (`fdn.values.discovery_sources`). Each kind of source has a *strategy* module,
which implements `fdn.discovery.strategy`. `fdn.discovery.discovery_loop` runs them for a node.
"""

__all__ = ()
