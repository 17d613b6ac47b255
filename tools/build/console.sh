#!/usr/bin/env bash
# console.sh build     formats server/console, builds dist and records the sources that it came from
# console.sh check     fails unless a new build equals dist
# console.sh install   only installs the npm packages
# console.sh fetch     downloads the weights that the tests need
# console.sh run ARGS  runs the Playwright files in server/console/browser
set -euo pipefail
cd "$(dirname "$0")/../../server/console"

if ! cmp -s package-lock.json node_modules/installed.json; then
	command -v npm >/dev/null || { echo "console: npm not found: install Node 20.19 or later" >&2; exit 1; }
	npm ci --ignore-scripts --no-audit --no-fund --loglevel error
	cp package-lock.json node_modules/installed.json
fi

case ${1:-} in
build)
	npm run --silent format
	npm run --silent build
	go test . -run '^TestDistMatchesSources$' -update
	;;
check)
	fresh=$(mktemp -d)
	trap 'rm -rf "$fresh"' EXIT
	npm run --silent build -- --outDir "$fresh" --logLevel warn
	diff -rq dist "$fresh" || { echo "console: dist differs from a new build: run make console" >&2; exit 1; }
	;;
install) ;;
fetch)
	exec node_modules/.bin/playwright test --config browser fetch.spec
	;;
run)
	# Chromium fails its requests whenever an interface comes or goes, so it gets a network of its own if possible.
	apart=()
	if unshare --net ip link set lo up 2>/dev/null; then apart=(unshare --net sh -c 'ip link set lo up && exec "$@"' -); fi
	exec "${apart[@]}" node_modules/.bin/playwright test --config browser "${@:2}"
	;;
*)
	echo "usage: console.sh build | check | install | fetch | run ARGS" >&2
	exit 1
	;;
esac
