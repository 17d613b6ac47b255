"""with_jupyterlab.py ADDRESS TOKEN loads JupyterLab's page, and runs a cell that writes a file."""

import json
import sys
import urllib.request

import websocket

address, headers = sys.argv[1], {"Authorization": "token " + sys.argv[2]}


def call(path, data=None):
    return urllib.request.urlopen(urllib.request.Request(f"http://{address}{path}", data, headers)).read()


assert b"JupyterLab" in call("/lab")
kernel = json.loads(call("/api/kernels", b"{}"))["id"]
channel = websocket.create_connection(f"ws://{address}/api/kernels/{kernel}/channels", header=headers)
channel.send(json.dumps({
    "channel": "shell", "parent_header": {}, "metadata": {},
    "header": {"msg_id": "1", "msg_type": "execute_request", "session": "s", "username": "", "version": "5.3"},
    "content": {"code": "with open('cell.txt', 'w') as f: f.write('kept')\n6 * 7", "silent": False},
}))
while (message := json.loads(channel.recv()))["msg_type"] != "execute_result":
    pass
print("result:", message["content"]["data"]["text/plain"])
