import fdn.sync
from fdn.cli.root import run


def test_the_semaphore_limits_concurrent_holders(agreed: fdn.sync.Node):
    with agreed.semaphore("cli", 2):
        assert run(["semaphore", "run", "cli", "-n", "2", "--", "true"]) == 0
        assert run(["semaphore", "run", "cli", "-n", "2", "--take", "2", "--wait", "0", "--", "true"]) == 8
        assert run(["semaphore", "run", "cli", "-n", "3", "--", "true"]) == 8
        assert run(["semaphore", "resize", "cli", "3"]) == 0
        assert run(["semaphore", "run", "cli", "-n", "2", "--take", "2", "--wait", "0", "--", "true"]) == 0
        assert run(["semaphore", "ls", "cli"]) == 0
