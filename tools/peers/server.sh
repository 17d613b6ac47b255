#!/usr/bin/env bash
# server.sh NAME DIR finds or builds a HashiCorp server (nomad, consul or vault) for the tests and prints its path
# on the last line. It uses the binary on PATH if its version matches the pin in tools/peers/NAME. Otherwise it
# builds DIR/NAME-VERSION/NAME, which takes minutes on 2 cores, or seconds with a warm build cache. Only for Vault does
# conda-forge have the pinned version, so that is used if micromamba is installed. A third argument is a build tag,
# such as ui, and always gets a build of its own.
set -euo pipefail

[ $# = 2 ] || [ $# = 3 ] || { echo "usage: server.sh NAME DIR [TAG]" >&2; exit 1; }
name=$1
tag=${3:-}
module=$(cd "$(dirname "$0")/$name" && pwd)
version=$(cd "$module" && go list -m -f '{{.Version}}' "github.com/hashicorp/$name")

# Matches "Nomad v1.6.2" as well as "Vault v1.19.0, built…".
is_pinned() { [[ "$("$1" version 2>/dev/null | head -n 1) " == "${name^} $version"[\ ,]* ]]; }

if [ -z "$tag" ] && path=$(command -v "$name") && is_pinned "$path"; then
	echo "$path"
	exit 0
fi
mkdir -p "$2"
binary=$(cd "$2" && pwd)/${tag:+$tag-}$name-${version#v}/$name
if [ "$name" = vault ] && ! is_pinned "$binary" && command -v micromamba >/dev/null; then
	prefix=${binary%/*}/conda
	if "$module/../../install/conda.sh" "vault=${version#v}" "$prefix"; then ln -f "$prefix/bin/vault" "$binary"; fi
fi
if ! is_pinned "$binary"; then
	echo "$name: building $version from its pinned modules; this takes a few minutes" >&2
	start=$SECONDS
	# Debug information takes long to write. Only Nomad is measured, so the others need no optimization.
	flags=-dwarf=false
	[ "$name" = nomad ] || flags+=' -N -l'
	export GOGC=${GOGC:-400} GOMEMLIMIT=${GOMEMLIMIT:-3GiB}
	(cd "$module" && go build -tags="$tag" -gcflags="all=$flags" -gcflags=std= -ldflags=-w -o "$binary" "github.com/hashicorp/$name")
	is_pinned "$binary" || { echo "$name: $binary does not report version $version: $("$binary" version | head -n 1)" >&2; exit 1; }
	echo "$name: built in $((SECONDS - start)) s" >&2
fi
echo "$binary"
