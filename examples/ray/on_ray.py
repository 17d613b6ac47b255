"""on_ray.py COMMAND... starts Ray on each member of a gang, and runs COMMAND on the first.

    nomad var put nomad/jobs RAY_AUTH_TOKEN=- < a-file-with-a-random-text
    rxvision run --nodes 2 --secrets nomad/jobs -- python on_ray.py python main.py

Without the token, whoever reaches Ray's ports could run code in it. Ray's processes end with the task.
"""

import os
import socket
import subprocess
import sys
import tempfile
import time

if "RAY_AUTH_TOKEN" not in os.environ:
    sys.exit(__doc__)
head = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
os.environ.update(RAY_AUTH_MODE="token", RAY_USAGE_STATS_ENABLED="0", RAY_ADDRESS="%s:%d" % head,
                  RAY_TMPDIR=tempfile.mkdtemp(dir="/tmp"))  # short, for its sockets


def start(*options):
    # Ray would take the size of the host for its own.
    store = int(os.environ["NOMAD_MEMORY_LIMIT"]) * 2**20 // 4
    subprocess.run(["ray", "start", f"--object-store-memory={store}", *options], check=True, stdout=subprocess.DEVNULL)


def head_is_up():
    with socket.socket() as s:
        return s.connect_ex(head) == 0


if os.environ["RANK"] != "0":
    while not head_is_up():
        time.sleep(0.5)
    start("--address", os.environ["RAY_ADDRESS"])
    while head_is_up():
        time.sleep(0.5)
    sys.exit()

start("--head", "--node-ip-address", head[0], "--port", str(head[1]), "--include-dashboard=false")

import ray  # it reads the variables at its import

with ray.init():
    while sum(node["Alive"] for node in ray.nodes()) < int(os.environ["WORLD_SIZE"]):
        time.sleep(0.5)
sys.exit(subprocess.call(sys.argv[1:]))
