"""A virtual cluster whose alerts go to a real webhook."""

import contextlib

from msgspec.structs import replace

from fdn.services.alerts.alert_ledger import AlertLedger, finding
from fdn.services.alerts.settings import BUILTIN, AlertSettings
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster
from tools.soaks.webhook import receiving

# The disk of the machine that runs the tests may really be full.
QUICK = {"interval_s": 1, "gone_s": 2, "worse_s": 2, "resolve_s": 2, "builtin": sorted({*BUILTIN} - {"resource_full"})}
_CALM = ConsensusSettings(heartbeat_interval_s=0.4, election_timeout_s=0.9)  # fewer messages to simulate


@contextlib.asynccontextmanager
async def watched(count, app=(), **alerts):
    with receiving() as hook:
        parts = {"alerts": {**QUICK, "webhook": hook.url, **alerts}}
        async with Cluster(count, app=app, expect=count, parts=parts, consensus=_CALM) as cluster:
            await cluster.advance(3)
            yield cluster, hook


async def ask(node, verb="ls", **fields):
    return await node.ask(node.id, f"fdn.alerts.{verb}", fields)


async def states(node):
    return {each["id"]: each["state"] for each in (await ask(node))["alerts"]}


def found(subject, name="node_gone", **fields):
    made = finding(name, subject, f"{subject} is broken", "because", "fdn doctor", **fields)
    return made._replace(alert=replace(made.alert, builtin=name in BUILTIN))


def update(ledger, now, *findings, unknown=False, **settings):
    ledger.update(findings, lambda alert: unknown, now, AlertSettings(**settings))
    return ledger


def firing(*findings):
    return update(AlertLedger(), 100, *findings)
