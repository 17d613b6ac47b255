"""Runs Prometheus and Alertmanager, and keeps a snapshot of the metrics in the folder saved."""

import contextlib
import http.client
import json
import os
import platform
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import threading
from pathlib import Path

from supervise import building, running, supervise

SAVE_INTERVAL = 600  # seconds
PACKAGES = ["prometheus", "prometheus-alertmanager"]


def unpack_packages(folder, scratch):
    """Unpack the programs from the node's package sources. apt checks the signatures, and needs no privileges."""
    if not shutil.which("apt-get"):
        sys.exit("This node has no apt-get: install prometheus and alertmanager in its /usr/local/bin.")
    print("Downloading Prometheus and Alertmanager from the node's package sources")
    shutil.rmtree(scratch, ignore_errors=True)
    (scratch / "lists/partial").mkdir(parents=True)
    (scratch / "status").touch()
    (scratch / "apt.conf").write_text(
        f'Dir::State "{scratch}"; Dir::State::status "{scratch}/status"; Dir::Cache "{scratch}";\n'
        'Acquire::Languages "none";\n'
        "#clear APT::Update;\n"  # the node's hooks need root
    )
    apt = ["apt-get", "-qq", "-c", scratch / "apt.conf"]
    subprocess.run([*apt, "update"], check=False)  # an unrelated source may fail
    if subprocess.run([*apt, "download", *PACKAGES], cwd=scratch, check=False).returncode != 0:
        sys.exit("Cannot download the programs: install prometheus and alertmanager in the node's /usr/local/bin.")
    for package in scratch.glob("*.deb"):
        subprocess.run(["dpkg-deb", "--extract", package, folder], check=True)
    shutil.rmtree(scratch)
    for unused in "promtool", "amtool":
        (folder / "usr/bin" / unused).unlink(missing_ok=True)

    # Debian's Alertmanager reads its templates from a fixed path. A relative one of the same length replaces it.
    program = folder / "usr/bin/prometheus-alertmanager"
    program.write_bytes(program.read_bytes().replace(b"/usr/share/prometheus/", b"usr//share/prometheus/"))


def find_programs(root):
    """Return the paths of Prometheus and Alertmanager, and the folder in which they must run."""
    prometheus = shutil.which("prometheus")
    alertmanager = shutil.which("alertmanager") or shutil.which("prometheus-alertmanager")
    if prometheus and alertmanager:
        return prometheus, alertmanager, root

    # They are stored with the data, so that the alert about a lost node does not depend on a download.
    folder = root / "programs" / "-".join([platform.machine(), *platform.libc_ver()])
    if not folder.exists():
        with building(folder, root / "live/programs") as draft:
            unpack_packages(draft, root / "live/apt")
    return folder / "usr/bin/prometheus", folder / "usr/bin/prometheus-alertmanager", folder


class APIRelay(socketserver.BaseRequestHandler):
    """Connects Prometheus, which needs TCP, to the task's API socket."""

    def handle(self):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as api:
            api.connect(os.environ["NOMAD_UNIX_ADDR"].removeprefix("unix://"))
            while True:
                source = select.select([api, self.request], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                (self.request if source is api else api).sendall(data)


class RelayServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


def save(data, saved):
    """Replace the blocks in saved with those of a new snapshot. Blocks never change, and share their files."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 9090, timeout=60)) as prometheus:
        prometheus.request("POST", "/api/v1/admin/tsdb/snapshot")
        snapshot = data / "snapshots" / json.load(prometheus.getresponse())["data"]["name"]

    old, new = set(os.listdir(saved)), set(os.listdir(snapshot))
    for block in new - old:
        (snapshot / block).rename(saved / block)
    for block in old - new:
        (saved / block).rename(snapshot / block)
    shutil.rmtree(data / "snapshots")


def main():
    signal.signal(signal.SIGHUP, lambda *_: None)  # Alertmanager has yet to read its receivers
    root = Path(os.environ["RX_CHECKPOINT_DIR"])
    data, saved = root / "live/data", root / "saved"
    saved.mkdir(exist_ok=True)
    if not data.exists():
        with building(data, root / "live/new") as draft:
            shutil.copytree(saved, draft, copy_function=os.link, dirs_exist_ok=True)

    prometheus, alertmanager, folder = find_programs(root)
    threading.Thread(target=RelayServer(("127.0.0.1", 7646), APIRelay).serve_forever, daemon=True).start()
    notify = [
        alertmanager,
        f"--config.file={os.environ['NOMAD_SECRETS_DIR']}/alertmanager.yml",
        "--web.listen-address=127.0.0.1:9093",
        f"--storage.path={root}/alertmanager",
        "--cluster.listen-address=",  # there is one instance
    ]
    scrape = [
        prometheus,
        f"--config.file={os.environ['NOMAD_TASK_DIR']}/prometheus.yml",
        "--web.listen-address=127.0.0.1:9090",
        "--web.enable-admin-api",  # for snapshots
        f"--storage.tsdb.path={data}",
        "--storage.tsdb.retention.time=31d",
        "--storage.tsdb.retention.size=5GB",
        "--rules.alert.resend-delay=10s",
    ]

    with running(notify, folder) as notifier, running(scrape, folder) as scraper:
        signal.signal(signal.SIGHUP, lambda number, _: notifier.send_signal(number))
        supervise([notifier, scraper], lambda: save(data, saved), SAVE_INTERVAL)
        save(data, saved)


if __name__ == "__main__":
    main()
