"""The shipped Grafana dashboard and Prometheus rules, in a real Prometheus that scrapes real nodes."""

import asyncio
import contextlib
import json
import re
import subprocess
from pathlib import Path

import aiohttp
import pytest
import yaml

import fdn
from fdn.cli.root import run
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.settings import CallSettings
from tests.integration.outsiders import ROOT, until
from tools.testing import components

app = fdn.App()


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.service("pay")
async def pay(works: bool) -> None:
    if not works:
        raise RuntimeError("the bank is closed")


@app.subscribe("orders.new", durable="billing", retries=0)
async def bill(number: int) -> None:
    raise RuntimeError("the printer is empty")


def test_every_query_finds_real_series_and_the_rules_name_the_faults(tmp_path, capsys):
    if missing := components.missing_program("prometheus", ROOT):
        pytest.skip(missing)
    program, port = Path(components.program("prometheus", ROOT)), free_port(4)
    assert run(["deploy", "grafana"]) == 0
    panels = json.loads(capsys.readouterr().out)["panels"]
    assert run(["deploy", "prometheus"]) == 0
    (tmp_path / "rules.yml").write_text(text := capsys.readouterr().out)
    subprocess.run([program.with_name("promtool"), "check", "rules", tmp_path / "rules.yml"], check=True)
    values = {"$job": "fdn", "$node": ".*", "$__rate_interval": "1m"}
    queries = [
        re.sub(r"\$\w+", lambda it: values[it[0]], each["expr"]) for it in panels for each in it.get("targets", ())
    ]
    # Without its threshold, a rule's expression has a value in a healthy cluster too.
    queries += [re.sub(r" [>=]+ [\d.]+$", "", it["expr"]) for it in yaml.safe_load(text)["groups"][0]["rules"]]

    found = {}

    async def read(session, path, **params):
        async with session.get(f"http://127.0.0.1:{port}/api/v1/{path}", params=params) as answer:
            return (await answer.json())["data"]

    async def unanswered(session, node):
        with contextlib.suppress(fdn.RemoteError):
            await node.call("pay", False)
        # A busy machine misses scrapes, so each query needs to find its series only once.
        queries[:] = [it for it in queries if not (await read(session, "query", query=it))["result"]]
        return queries

    async def alerts(session):
        listed = (await read(session, "alerts"))["alerts"]
        found.update({it["labels"]["alertname"]: it["annotations"]["summary"] for it in listed})
        return found

    async def main():
        own = {
            "http": "127.0.0.1:0",
            "data_dir": str(tmp_path / "a"),
            "streams": {"orders": {"subjects": ["orders.>"]}},
        }
        async with (
            fdn.Node(name="a", **own) as first,
            fdn.Node(app, name="b", join=[first.endpoint], stateless=True, calls=CallSettings(timeout_s=60)) as worker,
            aiohttp.ClientSession() as session,
        ):
            await (await worker.submit(double, 1)).result()
            await worker.publish("orders.new", 1)
            await worker.queue("mail").put("hello")
            target = {"targets": [first.http.removeprefix("http://")]}
            job = {"job_name": "fdn", "params": {"cluster": ["1"]}, "honor_labels": True, "static_configs": [target]}
            intervals = {"scrape_interval": "2s", "evaluation_interval": "1s"}
            config = {"global": intervals, "rule_files": ["rules.yml"], "scrape_configs": [job]}
            (tmp_path / "prometheus.yml").write_text(json.dumps(config))
            flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
            with launch([program, *flags, f"--web.listen-address=127.0.0.1:{port}"], log=tmp_path / "prometheus.log"):
                await until(lambda: unanswered(session, worker), lambda left: print(left) or not left)
                await until(lambda: alerts(session), lambda it: {"FdnCallsFail", "FdnDeadLetters"} <= it.keys())

    asyncio.run(asyncio.wait_for(main(), 110))
    assert found["FdnDeadLetters"] == "billing has 1 dead letter(s) in orders"
    assert found["FdnCallsFail"].endswith("% of the calls of pay fail")
    assert not found.keys() & {"FdnCrashLoop", "FdnTasksWait", "FdnQueueWaits"}
