"""Node discovery: finds the addresses of nodes to join, in DNS, files, Kubernetes, Consul, etcd or by multicast.

A setting names the *sources* as URLs (`fdn.values.sources`). Each kind of source has a *strategy* module, which
implements `fdn.discovery.strategy`. `fdn.discovery.finder` runs them for a node.
"""

__all__ = ()
