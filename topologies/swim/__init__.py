"""SWIM membership and failure detection. Start with `fdn.topologies.swim.swim`."""

from fdn.topologies.swim.interface import (
    Admitted,
    Effect,
    Evidence,
    EvidenceKind,
    Input,
    Late,
    LeaveCluster,
    MemberChanged,
    Met,
    Neighbours,
    Previewed,
    Received,
    Refuted,
    Send,
    Starved,
    SwimStats,
    Tick,
    Told,
)
from fdn.topologies.swim.messages import MemberClaim, Message, Status, decode, encode
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.statements import Statement
from fdn.topologies.swim.swim import Swim

__all__ = (
    "Admitted",
    "Effect",
    "Evidence",
    "EvidenceKind",
    "Input",
    "Late",
    "LeaveCluster",
    "MemberChanged",
    "MemberClaim",
    "Message",
    "Met",
    "Neighbours",
    "Previewed",
    "Received",
    "Refuted",
    "Send",
    "Starved",
    "Statement",
    "Status",
    "Swim",
    "SwimSettings",
    "SwimStats",
    "Tick",
    "Told",
    "decode",
    "encode",
)
