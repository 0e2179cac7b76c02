"""The protocol `fdn.bulk`: chunked transfer of the control plane's large messages. Pure; `ControlBulk` drives it.

A snapshot or an anti-entropy reply may have megabytes. Sent as one message, it would delay the heartbeats on the same
connection (head-of-line blocking). So it travels in chunks of 64 KiB, with one chunk in flight to each peer
(stop-and-wait). A chunk is sent only when the connection's queue is empty, so any other message waits for at most one
chunk.

Acknowledgements are cumulative: each `Ack` states how many bytes the receiver holds. A lost, duplicated or late chunk
or `Ack` is therefore harmless. A transfer resumes after a reconnect, or restarts if the receiver has dropped it. The
last chunk carries the BLAKE3 digest of the whole message. Wire format: `docs/spec/0002-members.md`, section 4.9.
"""

__all__ = ()
