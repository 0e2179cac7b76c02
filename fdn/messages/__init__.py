"""Message contents, shared by senders and receivers: payloads, offers, subjects, interceptors."""

__all__ = ()
