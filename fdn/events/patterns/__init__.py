"""Complex event processing: patterns over live and replayed events, behind `fdn.Pattern`.

A pattern detects a lasting condition (`holds`), a count (`times`), a sequence (`then`) or an absence (`without`).
"""

__all__ = ()
