"""Consensus as pure state machines: Raft, and the key-value store, sessions, locks and barriers that its log drives.

This package imports nothing from `fdn`, `transports` or `topologies`, opens no socket and reads no clock. Only
`fdn.consensus.storage` touches files, and no core imports it.
"""

__all__ = ()
