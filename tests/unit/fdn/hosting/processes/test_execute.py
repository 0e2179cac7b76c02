import subprocess

from fdn.hosting.processes import leash


def test_the_process_is_replaced_by_the_program():
    done = subprocess.run(
        leash.command("fdn.hosting.processes.execute", "echo", "hello"), capture_output=True, text=True, check=True
    )
    assert done.stdout == "hello\n"


def test_a_program_that_there_is_not():
    command = leash.command("fdn.hosting.processes.execute", "/no/such/program")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (127, "/no/such/program: No such file or directory\n")
