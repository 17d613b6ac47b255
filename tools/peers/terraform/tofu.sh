#!/usr/bin/env bash
# tofu.sh DIR prints the path of the program that runs the modules in terraform/. It takes the first of these:
# $TOFU, a recent tofu on PATH, the pinned OpenTofu from conda-forge (installed in DIR), a recent terraform on PATH.
set -euo pipefail

pinned=1.11.5
oldest=1.11.0 # introduced write-only arguments

[ $# = 1 ] || { echo "usage: tofu.sh DIR" >&2; exit 1; }
if [ -n "${TOFU:-}" ]; then
	command -v "$TOFU" || { echo "tofu: TOFU=$TOFU not found" >&2; exit 1; }
	exit 0
fi

# on_path NAME prints the path of NAME if it is recent enough.
on_path() {
	local version
	version=$(CHECKPOINT_DISABLE=1 "$1" version 2>/dev/null | sed -n '1s/.* v//p') &&
		printf '%s\n' "$oldest" "$version" | sort --check=quiet --version-sort &&
		command -v "$1"
}

on_path tofu && exit 0
mkdir -p "$1"
prefix=$(cd "$1" && pwd)/opentofu
if "$(dirname "$0")/../../install/conda.sh" "opentofu=$pinned" "$prefix"; then
	echo "$prefix/bin/tofu"
	exit 0
fi
on_path terraform && exit 0
echo "tofu: install OpenTofu or Terraform $oldest or later, or micromamba; see https://opentofu.org/docs/intro/install" >&2
exit 1
