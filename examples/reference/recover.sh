#!/usr/bin/env bash
# recover.sh DIR status|promote [FLAG…] runs `rxvision recovery` against a server of this site, which HAProxy does not
# offer while it is a standby. It needs the environment of install.sh.
set -euo pipefail

[[ ${2:-} = @(status|promote) ]] || { echo "usage: recover.sh DIR status|promote [FLAG…]" >&2; exit 1; }
[ -r "$1/env" ] || { echo "recover: cannot read $1/env: use the DIR of install.sh" >&2; exit 1; }
allocs() { nomad job allocs -t "{{range .}}{{if eq .$2}}{{.ID}} {{end}}{{end}}" "rxvision-$1"; }
alloc=$(allocs servers 'ClientStatus "running"') && [ -n "$alloc" ] ||
	{ echo "recover: found no running server: NOMAD_ADDR must be the site's Nomad, not the region" >&2; exit 1; }
address=$(nomad alloc status -t '{{range .AllocatedResources.Shared.Ports}}
	{{- if eq .Label "http"}}{{.HostIP}}:{{.Value}}{{end}}{{end}}' "${alloc%% *}")
dir=$1
region() (source "$dir/env" && rxvision "$@" --address "https://$address")
region recovery "${@:2}"
[ "$2" = promote ] || exit 0

# The agents enroll only now, and the token from their installation may have expired. A running allocation would
# take five minutes to read the new one.
token=$(region node intro --uses 0 --ttl 720h 2>"$dir/errors") || { cat "$dir/errors" >&2; exit 1; }
rm "$dir/errors"
printf %s "$token" | vault kv put rxvision-kv/agent token=- >/dev/null
for alloc in $(allocs agents 'DesiredStatus "run"'); do nomad alloc stop -detach "$alloc" >/dev/null; done
nomad job eval -detach rxvision-agents >/dev/null
echo "The agents are restarting with a new enrollment token."
