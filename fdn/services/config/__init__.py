"""Live configuration: typed, layered values that change while the cluster runs.

A program declares a *section* as a subclass of `fdn.Config`; each field has a dotted *path*. A *release* is one
numbered version of the cluster's values. The *head* is the metadata record that holds the stable release and the
current *trial*, a canary release that only some nodes run. Every node watches the head, and builds an immutable
snapshot of each section.

Start with `fdn.services.config.model` for the data, `fdn.services.config.releases` for the writer, and
`fdn.services.config.replica` for the follower. `docs/how-to/live-configuration.md` gives the rules.
"""

__all__ = ()
