"""Healing: one node turns the cluster's problems into a plan, and carries out the remedies that are enabled."""

__all__ = ()
