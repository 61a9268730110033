"""Memory that the worker has freed goes back to the kernel."""

import subprocess
import sys

_SCRIPT = """
import re, threading
from app.server import memory

def resident_kb():
    return int(re.search(r"RssAnon:\\s*(\\d+)", open("/proc/self/status").read())[1])

def load():
    blocks = [b"x" * 50_000 + b"%d" % number for number in range(1000)]
    survivors.extend(blocks[::50])

memory.share_one_arena()
survivors, before = [], resident_kb()
thread = threading.Thread(target=load)
thread.start()
thread.join()
loaded = resident_kb()
memory.trim_heap()
print(loaded - before, resident_kb() - before)
"""


def test_trim() -> None:
    """A few blocks that outlive a thread's load of 50 MB hold the whole heap, until it is trimmed."""
    output = subprocess.run([sys.executable, "-c", _SCRIPT], capture_output=True, text=True, check=True).stdout
    loaded_kb, trimmed_kb = map(int, output.split())
    assert trimmed_kb < 10_000 < loaded_kb
