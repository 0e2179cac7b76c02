"""Federation: clusters use each other's services through gateways, which list the services and forward calls and
events.
"""

__all__ = ()
