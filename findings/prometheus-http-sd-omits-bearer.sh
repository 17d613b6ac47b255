#!/usr/bin/env bash
# Prometheus 2.42.0 documents "Bearer" as the default of authorization.type. That holds for scrapes, but with the same
# block, http_sd_configs sends the bare credentials: "Authorization: secret". Servers then see no token.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq prometheus=2.42.0+ds-5+deb12u1
dpkg-deb -x prometheus_*.deb .

python3 - <<'END'
import http.server, json, pathlib, subprocess, sys

seen = {}

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        seen[self.path] = self.headers["Authorization"]

server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
server.timeout = 60
address, login = f"127.0.0.1:{server.server_port}", {"credentials": "secret"}
pathlib.Path("prometheus.yml").write_text(json.dumps({"scrape_configs": [{
    "job_name": "a", "scrape_interval": "1s", "authorization": login, "static_configs": [{"targets": [address]}],
    "http_sd_configs": [{"url": f"http://{address}/targets", "authorization": login}],
}]}))
command = ["usr/bin/prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
with subprocess.Popen(command, stderr=subprocess.DEVNULL) as prometheus:
    for _ in range(3):
        server.handle_request()
    prometheus.kill()
print(seen)
if seen != {"/targets": "secret", "/metrics": "Bearer secret"}:
    sys.exit("changed")
print("as described")
END
