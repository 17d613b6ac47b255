#!/usr/bin/env bash
# providers.sh stub|real DIR fills a provider mirror in DIR. It prints the path of a CLI configuration, for
# TF_CLI_CONFIG_FILE, with which tofu and terraform use only that mirror.
#
#   stub   a stub with the real AWS provider's schema of the types used in terraform/, and a stub of the Nomad provider,
#          whose schema (nomad.json) is written by hand and has only the arguments that we use
#   real   the real AWS provider from conda-forge (1 GB on disk)
set -euo pipefail

real_version=6.46.0

[ $# = 2 ] || { echo "usage: providers.sh stub|real DIR" >&2; exit 1; }
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$2"
out=$(cd "$2" && pwd)
mirror=$out/mirror-$1
platform=$(go env GOOS)_$(go env GOARCH)

# add NAME VERSION COMMAND… adds a provider that runs COMMAND, under its addresses for both programs.
add() {
	local host dir file
	for host in registry.opentofu.org registry.terraform.io; do
		dir=$mirror/$host/hashicorp/$1/$2/$platform
		file=$dir/terraform-provider-$1_v$2
		mkdir -p "$dir"
		printf '#!/usr/bin/env bash\nexec%s\n' "$(printf ' %q' "${@:3}")" >"$file"
		chmod +x "$file"
	done
}

rm -rf "$mirror"
case $1 in
stub)
	"$here/../../install/npm.sh" peers/terraform/bindings "$out/bindings" >&2
	(cd "$here/stub" && go build -ldflags=-w -o "$out/stub" .)
	version=$(node "$here/schema.mjs" "$out/bindings" "$here/../../../terraform" "$out/aws.json")
	add aws "$version" "$out/stub" "$out/aws.json"
	add nomad 2.6.1 "$out/stub" "$here/nomad.json"
	;;
real)
	"$here/../../install/conda.sh" "terraform-provider-aws=$real_version" "$out/aws"
	add aws "$real_version" "$(find "$out/aws" -type f -name 'terraform-provider-aws*' -perm -u+x -print -quit)"
	;;
*)
	echo "providers: unknown kind \"$1\": use stub or real" >&2
	exit 1
	;;
esac
cat >"$mirror/config.tfrc" <<EOF
disable_checkpoint = true
provider_installation {
  filesystem_mirror {
    path = "$mirror"
  }
}
EOF
echo "$mirror/config.tfrc"
