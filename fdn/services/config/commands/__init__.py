"""The subcommands of `fdn config` that read and change the live configuration."""

__all__ = ()
