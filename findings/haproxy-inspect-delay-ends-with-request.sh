#!/usr/bin/env bash
# In HAProxy 2.6.12 (Debian 12), "tcp-request content accept if WAIT_END" does not hold a complete HTTP request for the
# inspect-delay. With a delay of 2 s, a TCP frontend answers after 2.0 s, and an HTTP frontend after 0.0 s. The HTTP
# frontend waits only while a part of the body is missing. So the rule cannot make a request wait for a server.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill "${pid:-}" 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq 'haproxy=2.6.12-*' liblua5.3-0 libopentracing-c-wrapper0 libopentracing1 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done

cat >haproxy.cfg <<END
defaults
  timeout connect 10s
  timeout client 10s
  timeout server 10s
frontend http
  mode http
  bind unix@$folder/http
  tcp-request inspect-delay 2s
  tcp-request content accept if WAIT_END
  http-request return status 200
listen tcp
  mode tcp
  bind unix@$folder/tcp
  tcp-request inspect-delay 2s
  tcp-request content accept if WAIT_END
  server answer unix@$folder/answer
frontend answer
  mode http
  bind unix@$folder/answer
  http-request return status 200
END
LD_LIBRARY_PATH=$folder/root/usr/lib/$(uname -m)-linux-gnu root/usr/sbin/haproxy -db -f haproxy.cfg &
pid=$!
sleep 1

python3 - <<'END'
import socket
import time


def seconds(frontend, body):
    with socket.socket(socket.AF_UNIX) as s:
        s.connect(frontend)
        start = time.monotonic()
        s.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n" + body)
        assert s.recv(100).startswith(b"HTTP/1.1 200")
        return round(time.monotonic() - start)


seen = {"tcp": seconds("tcp", b"ab"), "http": seconds("http", b"ab"), "http, half a body": seconds("http", b"a")}
print("seconds to the response:", seen)
if seen != {"tcp": 2, "http": 0, "http, half a body": 2}:
    raise SystemExit("changed")
print("as described")
END
