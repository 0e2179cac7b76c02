"""The key-value store, and the primitives on top of it."""

import copy
import json
import pickle
from contextlib import aclosing

import pytest

import fdn
from tests.contract.app import Point
from tests.contract.forms import together


def form_of(result, rows):
    return f"{'dicts' if isinstance(result, dict) else 'structs'} in {'lists' if isinstance(rows, list) else 'tuples'}"


async def case_reads_return_rows(api, scene):
    key = scene.name
    assert await api.kv.get(key) is None
    created = await api.kv.put(key, "0")
    modified = await api.kv.put(key, b"1")
    rows = await api.kv.list(key)
    scene.differs("The results of `kv` are", form_of(rows[0], rows))
    for row in (await api.kv.get(key), rows[0], await api.kv.wait(key, bool)):
        scene.differs("The results of `kv` are", form_of(row, rows))
        assert (row.key, row.created, row.modified, row.version, row.session) == (key, created, modified, 2, 0)
        assert row.value == row["value"] == b"1"
    assert await api.kv.get(f"{key}/absent", consistency="local") is None
    assert await api.kv.age() >= 0


async def case_values_have_the_wanted_type(api, scene):
    keys = [f"{scene.name}/{number}" for number in range(3)]
    for number, key in enumerate(keys):
        await api.kv.put(key, Point(number))
    assert await api.kv.get(keys[2], returns=Point) == Point(2)
    assert await api.kv.list(scene.name, start=keys[1], limit=1, returns=Point) == {keys[1]: Point(1)}
    updates = [lambda: api.kv.update(scene.name, int, lambda count: count + 1, default=0)] * 3
    assert sorted(await together(*updates)) == [1, 2, 3]


async def case_deletions_and_listings_encode_pickle_and_compare(api, scene):
    await api.kv.put(f"{scene.name}/a", Point())
    await api.kv.put(f"{scene.name}/b", Point())
    rows = await api.kv.list(scene.name)
    values = await api.kv.list(scene.name, returns=Point)
    deleted = await api.kv.delete(scene.name, prefix=True)
    assert deleted.count == 2
    assert json.dumps(deleted) == repr(deleted) == str(int(deleted))
    assert "<table" in rows._repr_html_()
    assert await api.kv.list(scene.name) in ((), [])
    for result, plain in [(deleted, int(deleted)), (rows, rows[:]), (values, dict(values))]:
        assert result == plain == pickle.loads(pickle.dumps(result)) == copy.deepcopy(result)  # noqa: S301
        assert await api.call("shapes.echo", {"value": result}) == await api.call("shapes.echo", {"value": plain})
    await api.kv.put(scene.name, Point(deleted))
    assert await api.kv.get(scene.name, returns=Point) == Point(deleted)


async def case_a_watch_yields_each_change(api, scene):
    revision = await api.kv.put(scene.name, "1")
    async with aclosing(api.kv.watch(scene.name, since=revision)) as changes:
        change = await anext(changes)
        assert isinstance(change, dict) == isinstance(change.now, dict) == scene.is_client
        assert (change.now.value, change["now"]["modified"], change.before) == (b"1", revision, None)
        await api.kv.delete(scene.name)
        change = await anext(changes)
        assert (change.key, change.now, change.before.value) == (scene.name, None, b"1")


async def case_conditions_and_guards_decide_a_write(api, scene):
    key = scene.name
    await api.kv.cas(key, "1", revision=0)
    async with api.lock(key) as hold:
        await api.kv.cas(key, "2", expected="1", guard=hold)
    for write in (lambda: api.kv.put(key, "3", guard=hold), lambda: api.kv.delete(key, guard=hold)):
        with pytest.raises(fdn.Conflict):
            await write()
    with pytest.raises(fdn.Conflict) as conflict:
        await api.kv.cas(key, "3", expected="1")
    assert conflict.value.facts["row"].value == b"2"
    exists = fdn.Compare(key, fdn.Property.CREATED, fdn.Operator.GREATER)
    operations = [fdn.Put(key, "4"), {"op": "get", "key": key}, fdn.Get(key, limit=1), fdn.Delete(key)]
    result = await api.kv.txn([exists, {"key": key, "value": "2"}], operations)
    scene.differs("The results of `kv` are", form_of(result, result.rows))
    assert (result.succeeded, result["count"], result.rows[2][0].value) == (True, 4, b"4")
    assert not (await api.kv.txn([exists], operations)).succeeded


async def case_the_store_refuses_bad_input(api, scene):
    key = scene.name
    await api.kv.put(key, "text")
    for attempt in [
        lambda: api.kv.put("", "1"),
        lambda: api.kv.put(7, "1"),
        lambda: api.kv.put(key, object()),
        lambda: api.kv.put(key, "1", ttl=-1),
        lambda: api.kv.put(key, "1", timeout="soon"),
        lambda: api.kv.get(key, consistency="psychic"),
        lambda: api.kv.get(key, returns=Point),
        lambda: api.kv.cas(key, "1"),
        lambda: api.kv.txn(then=[{"op": "juggle", "key": key}]),
    ]:
        with pytest.raises(fdn.BadRequest):
            await attempt()
    assert (await api.kv.get(key)).version == 1


async def case_a_sequence_draws_from_its_counter(api, scene):
    assert [await api.counter(scene.name).add(2), await api.counter(scene.name).get()] == [2, 2]
    assert await api.sequence(scene.name).next() == 3


async def case_latches_and_gates_block_until_they_open(api, scene):
    latch = api.latch(scene.name, 1)
    gate = api.gate(scene.name)
    await gate.close()
    for closed in (latch, gate):
        with pytest.raises((fdn.DeadlineExceeded, fdn.NoQuorum)):  # a slow first read also ends the wait
            await closed.wait(timeout=0.05)
    assert await together(latch.wait, gate.wait, latch.count_down, gate.open) == [None, None, 0, None]


async def case_once_keeps_the_first_result(api, scene):
    results = ["second", "first"]

    async def work():
        return results.pop()

    assert [await api.once(scene.name, work), await api.once(scene.name, work)] == [b"first", b"first"]


async def case_registers_and_crdts_return_what_was_written(api, scene):
    registers = api.quorum(scene.name, ["n1", "n2"])
    await registers.write("a", b"1")
    assert (await registers.read("a")).value == b"1"
    await api.eventual.counter(scene.name).add(2)
    assert await api.eventual.counter(scene.name).value() == 2
    await api.eventual.set(scene.name).add("x")
    assert await api.eventual.set(scene.name).elements() == {"x"}
    await api.eventual.map(scene.name).put("a", "1")
    assert await api.eventual.map(scene.name).items() == {"a": b"1"}


async def case_an_update_keeps_the_lifetime_and_unknown_fields(api, scene):
    await api.kv.put(scene.name, '{"x": 1, "y": "", "newer": true}', ephemeral=True)
    session = (await api.kv.get(scene.name)).session
    assert await api.kv.update(scene.name, Point, lambda point: Point(point.x + 1)) == Point(2)
    row = await api.kv.get(scene.name)
    assert row.session == session != 0
    assert json.loads(row.value)["newer"] is True


async def case_a_watch_follows_a_listing(api, scene):
    for number, returns in enumerate((None, None, int)):  # the first listing is empty
        listing = await api.kv.list(scene.name, returns=returns)
        revision = await api.kv.put(scene.name, str(number))
        async with aclosing(api.kv.watch(scene.name, since=listing.revision + 1)) as changes:
            assert (await anext(changes)).revision == revision


async def case_a_deletion_has_a_count_and_a_revision(api, scene):
    revision = await api.kv.put(scene.name, "1")
    first, second = [await api.kv.delete(scene.name) for _ in range(2)]
    assert (first.count, second.count) == (1, 0)
    assert revision < first.revision <= second.revision
