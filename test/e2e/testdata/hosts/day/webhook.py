"""Receives Alertmanager's notifications on port 8099, and appends one line for each alert to a file."""

import http.server
import json


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/srv/shared/alerts.log", "a") as log:
            for alert in json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"]:
                print(
                    self.path, alert["status"], alert["labels"]["alertname"], alert["annotations"]["summary"], file=log
                )
        self.send_response(200)
        self.end_headers()


http.server.HTTPServer(("", 8099), Handler).serve_forever()
