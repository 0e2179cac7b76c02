"""Shared memory between processes of one host: segments with unguessable names, freed when their last user ends."""

__all__ = ()
