#!/usr/bin/env bash
# fixtures.sh DIR prepares what the tests of the release in DIR need:
#
#   DIR-cache/debian         a minimal Debian with systemd
#   DIR-cache/previous.deb   the previous version's program, built from the history, in today's packaging
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# = 1 ] || die "usage: fixtures.sh DIR"
[ "$(id -u)" = 0 ] || die "the tests of a release need root"
cache=$(realpath "$1-cache")

minimal_debian "$cache/debian"

version=$("$tools/release/version.sh")
previous=$(awk -v now="${version%%-*}" '$1 == "##" && $2 != "Unreleased" && $2 != now { print $2; exit }' CHANGELOG.md)
[ "$(git rev-parse --is-shallow-repository)" = false ] || die "building $previous needs the history: run git fetch --unshallow"
# A version without a tag is the commit that wrote its Raft fixture.
commit=$(git rev-parse --quiet --verify "v$previous^{commit}" ||
	git log -1 --format=%H -- "raftstore/testdata/releases/$previous")
[ -n "$commit" ] || die "version $previous has neither a tag nor a fixture in raftstore/testdata/releases"

arch=$(go env GOHOSTARCH)
mkdir "$work/source" "$work/tree"
git archive "$commit" | tar -x -C "$work/source"
tar -xf "$1"/rxvision_*_linux_"$arch".tar.gz -C "$work/tree" --strip-components 1
rm "$work/tree/bin/rxvision"
(cd "$work/source" && compile "$arch" "$previous" "$commit" "$work/tree/bin/rxvision")
"$tools/release/deb.sh" "$work/tree" "$previous" "$arch" "$cache/previous.deb"
