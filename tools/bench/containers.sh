#!/usr/bin/env bash
# Usage: tools/bench/containers.sh RXLAB [FLAG...]
#
# Runs `rxlab bench containers` against a private Docker engine that has a BusyBox image and stores its data in memory.
# Everything runs in new namespaces, so the host's network and any other engine are unaffected. Requires root.
set -euo pipefail
if [ $$ != 1 ]; then
	exec unshare --net --pid --mount-proc --kill-child "$0" "$@"
fi

mkdir -p /etc/docker
for dir in /run /etc/docker; do
	mount -t tmpfs -o mode=755 tmpfs $dir
done
mount --make-rshared /
ip link set lo up

export DOCKER_HOST=unix:///run/docker.sock
dockerd --host $DOCKER_HOST --data-root /run/data --exec-opt native.cgroupdriver=cgroupfs >/run/dockerd.log 2>&1 &
engine=$!
until docker version >/dev/null 2>&1; do
	kill -0 $engine 2>/dev/null || { cat /run/dockerd.log >&2; exit 1; }
	sleep 0.2
done
trap 'kill $engine; wait $engine' EXIT # the engine removes the cgroups of any remaining containers

install -D "$(command -v busybox)" /run/image/bin/sleep
tar -C /run/image -c . | docker import - busybox:bench >/dev/null
"$1" bench containers --docker-host $DOCKER_HOST --image busybox:bench "${@:2}"
