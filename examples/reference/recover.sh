#!/usr/bin/env bash
# recover.sh DIR status|promote [FLAG…] runs `rxvision recovery` against a server of this site, which HAProxy does not
# offer while it is a standby. It needs the environment of install.sh.
set -euo pipefail

[[ ${2:-} = @(status|promote) ]] || { echo "usage: recover.sh DIR status|promote [FLAG…]" >&2; exit 1; }
alloc=$(nomad job allocs -t '{{range .}}{{if eq .ClientStatus "running"}}{{.ID}} {{end}}{{end}}' rxvision-servers)
address=$(nomad alloc status -t '{{range .AllocatedResources.Shared.Ports}}
	{{- if eq .Label "http"}}{{.HostIP}}:{{.Value}}{{end}}{{end}}' "${alloc%% *}")
source "$1/env"
exec rxvision recovery "${@:2}" --address "https://$address"
