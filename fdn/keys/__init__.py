"""Authentication and authorisation: key files, the authorised set, access rules and the audit log."""

__all__ = ()
