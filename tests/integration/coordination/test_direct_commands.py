"""A busy writer's commands go from its own loop to the leader, and the control plane takes over when that fails."""

import asyncio
import contextlib
import threading
from unittest import mock

import pytest

import fdn
from fdn.coordination.requests import direct_commands
from fdn.coordination.requests.session import WINDOW
from fdn.keys.rules import Rule
from fdn.runtime.control.control_links import ControlLinks
from fdn.settings import ConsensusSettings
from tests.integration.node.keyed import Keys

PATIENT = {"timeout": 60}


@contextlib.asynccontextmanager
async def busy_writer(voters=1):
    """Yield the voters, and a member whose direct link is open."""
    consensus = ConsensusSettings(voters_target=voters, learners_target=0, election_timeout_s=2.0)
    async with asyncio.timeout(120), contextlib.AsyncExitStack() as stack:
        nodes = []
        for _ in range(voters):
            join = [node.endpoint for node in nodes[:1]]
            nodes.append(
                await stack.enter_async_context(
                    fdn.Node(join=join, expect=voters, consensus=consensus, data_dir=":temp:")
                )
            )
        await nodes[0].kv.put("first", b"", **PATIENT)
        writer = await stack.enter_async_context(fdn.Node(join=[nodes[0].endpoint], consensus=consensus))
        await open_link(writer)
        yield nodes, writer


async def open_link(writer):
    while not (writer._bridge._direct is not None and (link := writer._bridge._direct._link) and link.connection):
        await writer.kv.put("warm", b"", **PATIENT)


async def write_all(writer, prefix, count):
    """Write `count` keys at once, and check that each was written exactly once and in order."""
    revisions = await asyncio.gather(*(writer.kv.put(f"{prefix}/{at}", b"", **PATIENT) for at in range(count)))
    assert revisions == sorted(set(revisions))
    rows = await writer.kv.list(f"{prefix}/", **PATIENT)
    assert [row.version for row in rows] == [1] * count


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(direct_commands.DirectCommands._fall_back, "__defaults__", (0.0,))


def test_commands_bypass_the_control_plane_and_return_to_it_after_a_fault():
    async def main():
        async with busy_writer() as (_, writer):
            requester = writer._consensus.started_member.requester
            with (
                mock.patch.object(direct_commands, "_LATE_S", 60),
                mock.patch.object(requester, "execute") as on_control_plane,
            ):
                await write_all(writer, "direct", WINDOW)
                async with writer.lock("door"):
                    pass
                assert not on_control_plane.called
            await write_all(writer, "beyond the window", 2 * WINDOW + 1)

            with pytest.raises(fdn.BadRequest):  # the leader refuses it, and the control plane words the error
                await writer.kv.txn(then=[fdn.Put(f"k{at}", b"") for at in range(200)], **PATIENT)

            await open_link(writer)
            with mock.patch.object(ControlLinks, "send_direct", return_value=True):  # the answers are lost
                await write_all(writer, "unanswered", 20)

            await open_link(writer)
            with mock.patch.object(ControlLinks, "send_direct", return_value=False):  # they take the usual link
                await write_all(writer, "rerouted", 20)

    asyncio.run(main())


def test_a_blocked_loop_does_not_keep_the_sessions_window_from_the_control_plane():
    async def main():
        async with busy_writer() as (_, writer):
            with mock.patch.object(direct_commands, "_LATE_S", 60), mock.patch.object(ControlLinks, "send_direct"):
                writes = asyncio.gather(*(writer.kv.put(f"k/{at}", b"", **PATIENT) for at in range(WINDOW)))
                for _ in range(3):
                    await asyncio.sleep(0)
                assert len(writer._bridge._direct) == WINDOW
                decided = threading.Event()
                writer._host.post(writer._consensus.decide, "own", "1", 60, lambda revision, _: decided.set())
                assert decided.wait(60)  # blocks this loop
                await writes

    asyncio.run(main())


def test_commands_are_carried_out_once_while_the_leader_stops():
    async def main():
        async with busy_writer(voters=3) as (voters, writer):
            leader = next(node for node in voters if node.id == writer._bridge._direct._link.peer)
            stopping, rounds = asyncio.ensure_future(leader.stop()), 0
            while not stopping.done():
                await write_all(writer, f"round {(rounds := rounds + 1)}", 10)
            await stopping
            await write_all(writer, "after", 10)
            await open_link(writer)
            assert writer._bridge._direct._link.peer != leader.id

    asyncio.run(main())


def test_a_stop_fails_the_commands_that_wait():
    async def main():
        async with busy_writer() as (_, writer):
            with mock.patch.object(direct_commands, "_LATE_S", 60), mock.patch.object(ControlLinks, "send_direct"):
                write = asyncio.ensure_future(writer.kv.put("key", b"", **PATIENT))
                await asyncio.sleep(0)
                await writer.stop()
                with pytest.raises(fdn.Error, match="this node stopped") as raised:
                    await write
                assert raised.value.facts["maybe_carried_out"]

    asyncio.run(main())


def test_a_lone_node_that_expects_one_voter_bootstraps_consensus_once():
    async def main():
        async with fdn.Node(expect=1, data_dir=":temp:") as node:
            assert await node.kv.put("key", b"", timeout=30)

    asyncio.run(main())


def test_the_rules_hold_on_the_direct_link(tmp_path):
    keys = Keys(tmp_path / "keys")
    leader_key, writer_key = keys.make("leader"), keys.make("writer")
    keys.set_rule(Rule.parse("deny writer write secret"))

    async def main():
        async with (
            asyncio.timeout(120),
            fdn.Node(name="leader", key_file=leader_key, expect=1, data_dir=":temp:") as leader,
        ):
            await leader.kv.put("first", b"", **PATIENT)
            async with fdn.Node(name="writer", key_file=writer_key, join=[leader.endpoint], stateless=True) as writer:
                await open_link(writer)
                await write_all(writer, "open", 5)
                with pytest.raises(fdn.Denied):
                    await writer.kv.put("secret", b"", **PATIENT)
            assert await leader.kv.get("secret", **PATIENT) is None

    asyncio.run(main())
