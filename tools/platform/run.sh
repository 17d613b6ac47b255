#!/usr/bin/env bash
# run.sh [--empty] starts Consul, Vault and Nomad on this machine, installs jobs/platform there and classifies an image.
# With --empty it installs nothing. It writes addresses and tokens to out/platform.env, or to $PLATFORM_ENV.
# With --reference it installs examples/reference in a network of its own; see world.sh.
#
# The pinned Nomad has no workload identities for Vault. With --stand-in, an rxvision region takes its place, and runs
# the jobs in their default form.
#
# SIGINT or SIGTERM ends every process and deletes all data. All processes run in one PID namespace, so this includes
# the tasks that are meant to outlive their agents.
set -euo pipefail
cd "$(dirname "$0")/../.."

fail() { echo "platform: $*" >&2; exit 1; }

[[ $# = 0 || $* = --@(empty|stand-in|reference) ]] || fail "usage: run.sh [--empty | --stand-in | --reference]"
[ "$(id -u)" = 0 ] || fail 'Nomad and the agent need root; run: sudo env "PATH=$PATH" make platform'
script=cluster.sh network=() busy=() ports=(4646 4647 4648 7646 7650 7651 7652 7653 7654 8200 8300 8301 8443 8500 8600)
if [ "$*" = --reference ]; then
	script=world.sh network=(--net) ports=()
	[ -z "$(ip route show root 198.18.0.0/24 2>/dev/null)" ] || fail "198.18.0.0/24 is in use: stop the other make platform"
	# The jobs reserve almost that much. With less, Nomad may preempt some of them to place the agent.
	(($(df --output=avail -BG /tmp | tr -dc 0-9) >= 22)) || fail "/tmp needs 22 GB of free disk: $(df -h /tmp | tail -n 1)"
	exec 9</proc/self/ns/net
fi
for port in "${ports[@]}"; do
	if (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then busy+=("$port"); fi
done
[ ${#busy[@]} = 0 ] || fail "ports in use: ${busy[*]}; stop the programs that listen there"

programs=()
for name in consul vault nomad; do
	programs+=("$(tools/peers/server.sh "$name" out/tools | tail -n 1)")
done

# Tasks run as several users, who may not be able to read this checkout.
dir=$(mktemp -d /tmp/rxvision-platform-XXXXXX)
env_file=${PLATFORM_ENV:-$PWD/out/platform.env}
clean_up() {
	trap '' INT TERM
	# The kernel kills all other processes in a PID namespace when the first one exits.
	while kill -0 "${namespace:-none}" 2>/dev/null; do
		pkill -TERM -P "$namespace" || true
		sleep 0.1
	done
	find /sys/fs/cgroup -depth -type d -path "*/${dir##*/}*" -delete || echo "platform: some cgroups remain" >&2
	rm -rf "$dir" "$env_file"
}
trap clean_up EXIT
trap 'exit 0' INT TERM HUP
chmod 755 "$dir"
install -D -t "$dir/bin" out/bin/rxvision out/tools/victoria-logs out/tools/otelcol
install tools/platform/site-cli.sh "$dir/bin/site"
ln -s "${programs[@]}" "$dir/bin"
install -D "${RXVISION_ORT_LIBRARY:-out/lib/libonnxruntime.so.1}" "$dir/lib/libonnxruntime.so.1"
install -t "$dir/lib" out/lib/libvips.so.42

# A clean environment keeps the settings for your real cluster away from this one.
env -i PATH="$dir/bin:$PATH" HOME="$dir/private" setsid setpriv --pdeathsig KILL \
	unshare "${network[@]}" --pid --mount-proc --kill-child bash -c 'trap "exit 0" TERM; "$@" & wait $!' init \
	"tools/platform/$script" "$dir" "$env_file" "$@" &
namespace=$!
wait "$namespace"
