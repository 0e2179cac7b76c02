"""SWIM membership and failure detection. Start with `fdn.topologies.swim.swim`."""

from fdn.topologies.swim.claim_history import ClaimHistoryEntry
from fdn.topologies.swim.interface import (
    ClaimsBroadcast,
    CpuStarved,
    Effect,
    EvidenceKind,
    Input,
    JoinersAdmitted,
    JoinersPreviewed,
    LeaveCluster,
    LinkEvidence,
    MemberChanged,
    Neighbours,
    PeerMet,
    RanLate,
    Received,
    Refuted,
    Send,
    Tick,
)
from fdn.topologies.swim.messages import MemberClaim, Message, Status, decode, encode
from fdn.topologies.swim.settings import SwimSettings
from fdn.topologies.swim.swim import Swim

__all__ = (
    "ClaimHistoryEntry",
    "ClaimsBroadcast",
    "CpuStarved",
    "Effect",
    "EvidenceKind",
    "Input",
    "JoinersAdmitted",
    "JoinersPreviewed",
    "LeaveCluster",
    "LinkEvidence",
    "MemberChanged",
    "MemberClaim",
    "Message",
    "Neighbours",
    "PeerMet",
    "RanLate",
    "Received",
    "Refuted",
    "Send",
    "Status",
    "Swim",
    "SwimSettings",
    "Tick",
    "decode",
    "encode",
)
