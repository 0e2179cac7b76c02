"""A match that reads a label otherwise than its author expects."""

import contextlib
import re

import pytest

import fdn
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("is_call", [True, False])
@pytest.mark.parametrize(
    ("labels", "match", "expected"),
    [
        ({"cost": "0.25"}, "cost<0.3", ["match_decimal_order"]),
        ({"cost": "0.2"}, "cost<0.3", []),
        ({"python": "3.12"}, "python>=3.9", []),
        ({"api": "0.10"}, "api>0.9.0", []),
        ({}, "zone!=us", ["match_ignores_tag"]),
        ({}, "zone=us", ["match_ignores_tag"]),
        ({"zone": "eu"}, "zone!=us", []),
        ({}, "rack!=1", []),
        ({"status": "canary"}, "status!=canary", ["match_ignores_label"]),
        ({"version": "9"}, "version>=8", ["match_ignores_label"]),
        ({"status": "canary"}, "status=alive", []),
        ({"service": "who"}, "service=who", []),
    ],
)
@virtual
async def test_a_match_that_misreads_a_label_warns(labels, match, expected, is_call, caplog):
    async with Cluster(1, tags={"zone": "us"}) as cluster:
        cluster[0].serve("who", lambda: 1, labels=labels)
        if is_call:
            with contextlib.suppress(fdn.NotFound):
                await cluster[0].call("who", match=match)
        else:
            cluster[0].registry.instances("who", match=match)
    assert re.findall(r"\[fdn warning (\w+)\]", caplog.text) == expected


@virtual
async def test_a_match_that_fits_only_a_held_instance_names_the_hold():
    async with Cluster(2) as cluster:
        for node in cluster:
            node.serve("who", lambda: 1)
        changes = cluster[1].registry.watch("who")
        while len(cluster[1].registry.instances("who")) < 2:
            await anext(changes)
        cluster[1].registry.hold("who")
        with pytest.raises(fdn.NotFound, match=r"no instance of 'who' that matches 'node=n2' takes calls now \(n2: "):
            await cluster[1].call("who", match="node=n2")
