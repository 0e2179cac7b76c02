"""Raft configurations (voters, learners and witnesses), and their changes by joint consensus.

A configuration takes effect when it is *appended*, committed or not (dissertation section 4.1), and is reverted when
its entry is truncated. A joint configuration (section 4.3) lies between two sets of voters. Elections and commits then
need a majority of the new voters and of the outgoing ones, so two disjoint majorities never exist. Even a change of a
single voter is joint: one code path is easier to verify than two.

A witness votes and holds no data; `fdn.consensus.raft.replication` says when the leader uses it. With 2k voters that
hold data and one witness, any k of them may fail at once. The k survivors and the witness are a majority, and at least
one survivor holds every committed entry. One witness is enough for that; a second would only put data at risk.

A demoted voter stays an outgoing voter while the configuration is joint, and becomes a learner afterwards
(`learners_next`). No member is voter and learner at once.
"""

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.identity import NodeId

__all__ = (
    "MEMBERS_MAX",
    "Configuration",
    "decode",
    "encode",
    "enter_joint",
    "leave_joint",
    "validation_error",
    "with_learners",
)

MEMBERS_MAX: Final = 256  # voters and learners together; past it a configuration is refused
_ID_CHARS_MAX: Final = 256


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of a Raft group. Each field is sorted.

    Attributes:
        voters: The voters; in a joint configuration, the new voters.
        learners: The members that receive the log and do not vote.
        outgoing: In a joint configuration, the former voters: both majorities are needed. Otherwise empty.
        learners_next: Outgoing voters that become learners when the joint configuration is left.
        witnesses: The voters, new or outgoing, that hold no data and never lead.
    """

    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    witnesses: tuple[NodeId, ...] = ()

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def halves(self) -> tuple[tuple[NodeId, ...], ...]:
        """The sets of voters that must each give a majority: two in a joint configuration, otherwise one."""
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)

    @property
    def members(self) -> frozenset[NodeId]:
        return frozenset((*self.voters, *self.outgoing, *self.learners))

    def is_voter(self, node: NodeId) -> bool:
        return node in self.voters or node in self.outgoing

    def may_lead(self, node: NodeId) -> bool:
        return self.is_voter(node) and node not in self.witnesses


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Configuration] = msgspec.msgpack.Decoder(Configuration)


def encode(configuration: Configuration) -> bytes:
    """Encode a configuration as the data of a log entry."""
    return _encoder.encode(configuration)


def decode(data: bytes) -> Configuration:
    """Decode and validate the configuration in a log entry's data.

    Raises:
        RemoteProtocolError: The data is not a valid configuration.
    """
    try:
        configuration = _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"no configuration: {error}; expected voters, learners, outgoing") from error
    problem = validation_error(configuration)
    if problem is not None:
        raise RemoteProtocolError(f"{configuration} is no configuration: {problem}")
    return configuration


def enter_joint(
    current: Configuration, voters: Iterable[NodeId], learners: Iterable[NodeId], witnesses: Iterable[NodeId] = ()
) -> Configuration:
    """Return the next configuration from `current`, which is not joint, towards these voters and learners.

    The result is joint if the voters differ. Otherwise it is final, because learners change no majority. Witnesses of
    `current` remain witnesses; `witnesses` names the new ones.
    """
    new_voters, new_learners = frozenset(voters), frozenset(learners)
    without_data = _sorted({*current.witnesses, *witnesses})
    if new_voters == frozenset(current.voters):
        return Configuration(_sorted(new_voters), _sorted(new_learners), witnesses=without_data)
    outgoing = frozenset(current.voters)
    return Configuration(
        _sorted(new_voters),
        _sorted(new_learners - outgoing),
        _sorted(outgoing),
        _sorted(new_learners & outgoing),
        without_data,
    )


def leave_joint(joint: Configuration) -> Configuration:
    """Return the final configuration that follows a committed joint configuration."""
    witnesses = tuple(node for node in joint.witnesses if node in joint.voters)
    return Configuration(joint.voters, _sorted({*joint.learners, *joint.learners_next}), witnesses=witnesses)


def with_learners(current: Configuration, newcomers: Iterable[NodeId]) -> Configuration:
    """Return `current`, which is not joint, with `newcomers` added as learners."""
    return Configuration(current.voters, _sorted({*current.learners, *newcomers}), witnesses=current.witnesses)


def validation_error(configuration: Configuration) -> str | None:
    """Return why a configuration is invalid, or None. One without voters is valid: the node has not learned it yet."""
    voters, learners = frozenset(configuration.voters), frozenset(configuration.learners)
    outgoing, learners_next = frozenset(configuration.outgoing), frozenset(configuration.learners_next)
    if outgoing and not voters:
        return "a joint configuration needs incoming voters"
    if learners and not voters:
        return "learners need voters to learn from"
    if learners & (voters | outgoing):
        return f"{sorted(learners & (voters | outgoing))} both vote and learn"
    if not learners_next <= outgoing - voters:
        return f"{sorted(learners_next - (outgoing - voters))} are to be demoted and are not outgoing voters"
    witnesses = frozenset(configuration.witnesses)
    if not witnesses <= voters | outgoing:
        return f"{sorted(witnesses - voters - outgoing)} are witnesses and do not vote"
    if any(len(witnesses & half) > 1 or (half and half <= witnesses) for half in (voters, outgoing)):
        return "there may be one witness, beside voters that hold data"
    everyone = voters | outgoing | learners
    if len(everyone) > MEMBERS_MAX:
        return f"{len(everyone)} members are more than {MEMBERS_MAX}"
    if any(not 0 < len(node) <= _ID_CHARS_MAX for node in everyone):
        return "a node id is empty or too long"
    return None


def _sorted(nodes: Collection[NodeId]) -> tuple[NodeId, ...]:
    return tuple(sorted(nodes))
