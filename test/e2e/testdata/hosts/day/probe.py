"""probe.py ADDRESS… tries the ports of the add-ons from inside a task, and fails if one accepts a connection."""

import socket
import sys
from concurrent.futures import ThreadPoolExecutor


def accepts(target):
    with socket.socket() as s:
        s.settimeout(2)
        return s.connect_ex(target) == 0


assert accepts(("10.9.0.1", 7646)), "the task has no network"
targets = [(address, port) for address in sys.argv[1:] for port in (5000, 7646, 9090, 9093)]
with ThreadPoolExecutor(len(targets)) as pool:
    reached = [target for target, accepted in zip(targets, pool.map(accepts, targets)) if accepted]
sys.exit(f"reached {reached}" if reached else 0)
