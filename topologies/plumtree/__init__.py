"""Plumtree: broadcast along self-repairing spanning trees. Start with `fdn.topologies.plumtree.plumtree`."""

from fdn.topologies.plumtree.interface import (
    Broadcast,
    Delivered,
    Learned,
    Missed,
    NeighborDown,
    NeighborUp,
    PlumtreeEffect,
    PlumtreeInput,
    PlumtreeReceived,
    PlumtreeSend,
)
from fdn.topologies.plumtree.messages import BroadcastId, Message, decode, encode
from fdn.topologies.plumtree.plumtree import Plumtree
from fdn.topologies.plumtree.settings import PlumtreeSettings

__all__ = (
    "Broadcast",
    "BroadcastId",
    "Delivered",
    "Learned",
    "Message",
    "Missed",
    "NeighborDown",
    "NeighborUp",
    "Plumtree",
    "PlumtreeEffect",
    "PlumtreeInput",
    "PlumtreeReceived",
    "PlumtreeSend",
    "PlumtreeSettings",
    "decode",
    "encode",
)
