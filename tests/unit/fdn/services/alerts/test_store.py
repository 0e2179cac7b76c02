import json

import pytest

import fdn
from fdn.services.alerts.alert_ledger import Alert, AlertEvent
from fdn.services.alerts.ledger_store import LedgerStore
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.alerts.watching import firing, found


@virtual
async def test_a_replaced_writer_is_fenced_and_its_changes_are_merged():
    async with Cluster(1) as cluster:
        old, new, late = (LedgerStore(me, lambda name, payload, _: cluster[0].ask("n1", name, payload)) for me in "abc")
        await old.write(lease=True)
        await new.read(with_ledger=False)
        old.ledger, new.ledger = firing(found("x")), firing(found("y"))
        await new.write(lease=True)
        with pytest.raises(fdn.Conflict):
            await old.write(lease=True)
        await old.read(with_ledger=False)
        assert (old.lease_holder, sorted(old.ledger.alerts)) == ("b", ["node_gone:x", "node_gone:y"])
        await late.read_local()
        assert late.ledger == new.ledger
        for value in ("[", '{"version": 2}', '{"alerts": {"a": {"id": "b"}}}'):
            await cluster[0].kv.put("fdn.alerts/ledger", value)
            with pytest.raises(fdn.Corrupt):
                await old.read(with_ledger=True)


@virtual
async def test_a_stored_alert_without_the_mark_of_a_built_in_kind_is_no_rule():
    async with Cluster(1) as cluster:
        alerts = {name: {"id": name, "name": name} for name in ("node_gone", "mine")}
        await cluster[0].kv.put("fdn.alerts/ledger", json.dumps({"alerts": alerts}))
        store = LedgerStore("a", lambda name, payload, _: cluster[0].ask("n1", name, payload))
        await store.read(with_ledger=True)
        assert [it.id for it in store.ledger.alerts.values() if it.is_rule] == ["mine"]


@virtual
async def test_a_change_writes_no_past_event():
    async with Cluster(1) as cluster:
        sizes = []

        async def ask(name, payload, timeout_s):
            sizes.append(len(repr(payload)))
            return await cluster[0].ask("n1", name, payload)

        store, other = (LedgerStore(me, ask) for me in "ab")
        for number in range(124):
            store.ledger.history[f"e{number}"] = AlertEvent(f"e{number}", number, "firing", Alert("x"))
            if number >= 120:
                store.ledger.trim(120)
                await store.write(lease=True)
        assert sizes[-1] < 3000
        await other.read(with_ledger=True)
        assert list(other.ledger.history.items()) == list(store.ledger.history.items())
