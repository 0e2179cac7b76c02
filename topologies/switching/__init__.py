"""Switching the cluster's overlay without interrupting traffic. Start with `fdn.topologies.switching.switcher`."""

from fdn.topologies.switching.messages import Layer, Message, decode, encode
from fdn.topologies.switching.settings import SwitchingSettings
from fdn.topologies.switching.shapes import Shape
from fdn.topologies.switching.switcher import (
    CommitSwitch,
    OverlaySwitcher,
    Switch,
    SwitchCommitResult,
    Switched,
    SwitchEnded,
    SwitcherEffect,
    UpgradeOverlay,
)

__all__ = (
    "CommitSwitch",
    "Layer",
    "Message",
    "OverlaySwitcher",
    "Shape",
    "Switch",
    "SwitchCommitResult",
    "SwitchEnded",
    "Switched",
    "SwitcherEffect",
    "SwitchingSettings",
    "UpgradeOverlay",
    "decode",
    "encode",
)
