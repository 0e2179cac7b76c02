"""Switching the cluster's overlay without interrupting traffic. Start with `fdn.topologies.switching.switcher`."""

from fdn.topologies.switching.messages import Layer, Message, TopologyDecision, decode, encode
from fdn.topologies.switching.settings import SwitchingSettings
from fdn.topologies.switching.shapes import Shape
from fdn.topologies.switching.switcher import (
    Decide,
    Decided,
    Grow,
    Switch,
    Switched,
    SwitchEnded,
    Switcher,
    SwitcherEffect,
    SwitcherStats,
)

__all__ = (
    "Decide",
    "Decided",
    "Grow",
    "Layer",
    "Message",
    "Shape",
    "Switch",
    "SwitchEnded",
    "Switched",
    "Switcher",
    "SwitcherEffect",
    "SwitcherStats",
    "SwitchingSettings",
    "TopologyDecision",
    "decode",
    "encode",
)
