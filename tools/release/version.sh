#!/usr/bin/env bash
# version.sh prints the version of the checkout in the current directory, which internal/cli/version.go holds.
#
# The version X.Y.Z must be the first section of CHANGELOG.md. With X.Y.Z-dev or with uncommitted changes, the checkout
# is a snapshot, such as 0.2.0-dev.20261225215500.gf1a477f0. Snapshots sort by the time of their commit, and before the
# release that they lead to.
set -euo pipefail

die() { echo "release: $*" >&2; exit 1; }

version=$(sed -n 's/^var Version = "\(.*\)"$/\1/p' internal/cli/version.go)
[[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+(-dev)?$ ]] || die "cli.Version is \"$version\": use X.Y.Z or X.Y.Z-dev"

section=$version
[[ $version != *-dev ]] || section=Unreleased
first=$(awk '$1 == "##" { print $2; exit }' CHANGELOG.md)
[ "$first" = "$section" ] || die "cli.Version is $version, so CHANGELOG.md must start with $section, not $first"

changes=$(git status --porcelain)
if [ "$section" != Unreleased ] && [ -z "$changes" ]; then
	echo "$version"
else
	commit=$(TZ=UTC git log -1 --abbrev=8 --date=format-local:%Y%m%d%H%M%S --format=%cd.g%h)
	echo "${version%-dev}-dev.$commit${changes:+.dirty}"
fi
