"""The ZeroMQ transport. No other package of the library imports `zmq`."""

from fdn.transports.zmq.transport import ZmqTransport

__all__ = ("ZmqTransport",)
