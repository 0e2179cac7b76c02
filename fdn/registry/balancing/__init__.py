"""Which of the instances of a service is asked next."""

__all__ = ()
