"""Flow control as pure cores: lane choice, congestion windows, batch sizes and queueing delays.

Nothing here waits, reads a clock or touches a socket. The driver is `fdn.runtime.data.congestion_controller`.
"""

__all__ = ()
