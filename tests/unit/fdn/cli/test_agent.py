from fdn.cli.agent import command
from fdn.cli.node import run


def test_agent_is_an_alias_of_node_run() -> None:
    assert command.callback is run.callback
    assert [parameter.name for parameter in command.params] == [parameter.name for parameter in run.params]
