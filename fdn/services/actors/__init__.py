"""Virtual actors: objects with a key and saved state, which run one call at a time on one node.

An actor is *activated* in a node's memory by its first call, as in Orleans. That node is its *holder*. A *turn* is one
call or alarm. An actor is *saved* if its class declares `state`.

- `fdn.services.actors.api` is the caller's side.
- `fdn.services.actors.actor_host` routes calls to the holder, on each node that has the class.
- `fdn.services.actors.activation` and `fdn.services.actors.actor_instance` run an actor on its holder.
- `fdn.services.actors.actor_store` stores the actors on their partition's leader, and grants each to one holder.
"""

__all__ = ()
