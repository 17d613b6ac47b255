#!/usr/bin/env bash
# run.sh installs this script as the command "site", which controls the sites of `make platform`.
set -euo pipefail
world=$(dirname "$(dirname "$(readlink -f "$0")")")

fail() { echo "site: $*" >&2; exit 1; }
first_process() {
	[[ $1 = @(east|west) ]] || fail "unknown site \"$1\": use east or west"
	pgrep -of "^bash tools/platform/site.sh $world $1 " || fail "$1 is not running"
}

case ${1:-}/$# in
start-standby/1)
	[ ! -e "$world/west" ] || fail "west has already been started"
	# Two sites can saturate the machine, and a starved proxy finishes no TLS handshake in time. Real sites do not share
	# CPUs, so the proxies get priority, as the S3 server does.
	east=$(first_process east)
	for pid in $(pgrep --ns "$east" --nslist pid -x haproxy); do
		for thread in /proc/"$pid"/task/*; do renice -n -15 -p "${thread##*/}" >/dev/null; done
		[ ! -e "/proc/$pid/autogroup" ] || echo -15 >"/proc/$pid/autogroup"
	done || true
	echo >"$world/private/standby"
	echo "Starting west. The first terminal shows the progress."
	until [ -e "$world/west/ready" ]; do
		[[ -d $world && ! -e $world/west/failed ]] || fail "west did not start"
		sleep 1
	done
	;;
destroy/2)
	pid=$(first_process "$2")
	kill -KILL "$pid"
	tail --pid "$pid" -s 0.1 -f /dev/null
	rm -rf "${world:?}/$2" "${world:?}/private/s3/$2"
	;;
run/[3-9] | run/??)
	pid=$(first_process "$2")
	exec nsenter --target "$pid" --pid --net --mount --wdns="$PWD" env -i PATH="$PATH" HOME="$world/$2/private" \
		bash -c 'source "$0" && "$@"' "$world/$2/cluster.env" "${@:3}"
	;;
*)
	fail "usage:
  site start-standby        install the site west as the standby of east
  site run NAME COMMAND…    run a command on a site's host, with the tokens of its Nomad, Consul and Vault
  site destroy NAME         kill all processes of a site, and delete its disks and its bucket"
	;;
esac
