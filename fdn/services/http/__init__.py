"""HTTP and DNS for programs that do not speak fdn: health probes, service discovery, and Consul's API."""

__all__ = ()
