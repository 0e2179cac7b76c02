"""Runs a cell in a Jupyter kernel, restarts the kernel, and runs the cell again. No cell closes anything."""

from jupyter_client import KernelManager

CELLS = {
    "first": "import sender; own = sender.started(); sender.send(own, 'first')",
    "second": """
import fdn, sender
own = await sender.make(fdn).__aenter__()
for number in range(sender.EVENTS):
    await own.publish("numbers", ["second", number])
""",
}

kernel = KernelManager(ip="127.0.0.1", shutdown_wait_time=200)
kernel.start_kernel()
for turn, cell in CELLS.items():
    if turn == "second":
        kernel.restart_kernel()
    front_end = kernel.client()
    front_end.start_channels()
    front_end.wait_for_ready(timeout=100)
    assert front_end.execute_interactive(cell, timeout=100)["content"]["status"] == "ok"
    front_end.stop_channels()
kernel.shutdown_kernel()
