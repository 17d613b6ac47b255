#!/usr/bin/env bash
# Feast 0.67.0 with MLflow 3.18.2: Feast registers a plugin for MLflow's request headers. If it is merely installed, a
# script's first request to a tracking server imports all of Feast, which instruments its classes with typeguard. That
# call then takes seconds of CPU time, which a training loop spends at its first log_metric, and not at its start.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat >first.py <<'PYTHON'
import http.server
import sys
import threading
import time

import mlflow


class Server(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, *_):
        pass


server = http.server.HTTPServer(("127.0.0.1", 0), Server)
threading.Thread(target=server.serve_forever, daemon=True).start()
client = mlflow.MlflowClient(f"http://127.0.0.1:{server.server_port}")
before, start = "feast" in sys.modules, time.process_time()
client.search_experiments()
after = "feast" in sys.modules
print(f"{sys.argv[1]}: the first call took {time.process_time() - start:.2f} CPU seconds; Feast was imported: {after}")
if before or after != (sys.argv[1] == "with Feast"):
    raise SystemExit("this has changed")
PYTHON
export MLFLOW_DISABLE_TELEMETRY=true
python3 -m venv venv
venv/bin/pip install -q mlflow-skinny==3.18.2
venv/bin/python first.py 'without Feast'
venv/bin/pip install -q feast==0.67.0
venv/bin/python first.py 'with Feast'
