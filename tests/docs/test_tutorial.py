"""The tutorial keeps its promise: an order ends well although each node is killed in turn."""

import pytest

from tests.docs.conftest import Stage
from tests.docs.snippets import ROOT, blocks, commands

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


def test_the_order_survives_the_death_of_each_node(stage: Stage):
    shown = blocks(ROOT / "docs/tutorial.md")
    for block in shown:
        if block.name:
            stage.append(block.name, block.text)
    lines = [line for block in shown if block.language == "console" for line in commands(block)]
    nodes = [(command, stage.start(command)) for command, _ in lines if command.startswith("fdn run")]
    *_, (submit, _), (pay, paid) = lines
    stage.run(submit)
    for command, node in nodes:
        node.kill()
        node.wait()
        if node is not nodes[-1][1]:
            stage.start(command)
    assert stage.run(pay) == paid
