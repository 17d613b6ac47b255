#!/usr/bin/env bash
# fixtures.sh DIR PROGRAM COMMIT prepares what the tests of the release in DIR need:
#
#   DIR-cache/debian         a minimal Debian with systemd
#   DIR-cache/previous.deb   the package of the previous release, whose PROGRAM was built from COMMIT
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# = 3 ] || die "usage: fixtures.sh DIR PROGRAM COMMIT"
[ "$(id -u)" = 0 ] || die "the tests of a release need root"
cache=$(realpath "$1-cache")

[ -e "$cache/debian/usr/sbin/nft" ] || rm -rf "$cache/debian" # from an older version of this script
minimal_debian "$cache/debian" nftables # the hosts cannot download what the package depends on

mkdir "$work/tree"
tar -xf "$1"/rxvision_*_linux_"$(go env GOHOSTARCH)".tar.gz -C "$work/tree" --strip-components 1
previous_package "$2" "$3" "$work/tree" "$cache/previous.deb"
