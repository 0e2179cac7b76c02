import pytest

from fdn.cli.root import run


@pytest.mark.parametrize(("command", "status"), [("members", 0), ("doctor", 9)])
def test_commands_name_the_problems_of_living_members(world, capsys, command, status):
    world.add("n1", 7400, standing=None)
    world.add("n2", 7410, standing={"problems": {"storage": "the disk is full"}})
    world.add("n3", 7420, status="dead", standing={"problems": {"storage": "the disk is full"}})
    assert run([command]) == status
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "the disk is full" in line]
    assert "n2" in line
