# shellcheck shell=bash disable=SC2034,SC2154
# The preconditions of install.sh, which sources this file. The checks change nothing.

is_legacy() { [[ ${NOMAD_VAR_legacy_tokens:-} = @(true|1) ]]; }

# consul_as TOKEN ARGUMENTS… runs consul with another token. Without one, Consul uses its default token.
consul_as() (
	unset CONSUL_HTTP_TOKEN_FILE
	CONSUL_HTTP_TOKEN=$1 consul "${@:2}"
)

# problem TEXT [OUTPUT] reports a failed check, with the output of the program that found it.
problem() {
	problems=$((problems + 1))
	echo "install: $1" >&2
	[ -z "${2:-}" ] || echo "    ${2//$'\n'/$'\n    '}" >&2
}

check_nomad() {
	local out job status
	if ! out=$(nomad operator api /v1/agent/members 2>&1) || [[ $out != *'"build":'* ]]; then
		problem "cannot list Nomad's servers: set NOMAD_ADDR, and NOMAD_TOKEN to a token that may read nodes" "$out"
		return
	fi
	if ! is_legacy && [[ $out =~ \"build\":\"(1\.[0-6]\.[0-9]+) ]]; then
		problem "Nomad ${BASH_REMATCH[1]} cannot log tasks in to Vault: set NOMAD_VAR_legacy_tokens=true"
	elif is_legacy && [[ $out =~ \"build\":\"((1\.[1-9][0-9]|[2-9]\.[0-9]+)\.[0-9]+) ]]; then
		problem "Nomad ${BASH_REMATCH[1]} ignores the Vault policies of jobs: unset NOMAD_VAR_legacy_tokens"
	fi

	local -x NOMAD_VAR_blobs=${NOMAD_VAR_blobs:-file:///unset} # reported separately
	local -x NOMAD_VAR_cdn_ca=unknown                        # Vault may have no root certificate yet
	for job in "${jobs[@]}"; do
		status=0
		out=$(nomad job plan -no-color -diff=false "$job.nomad.hcl" 2>&1) || status=$?
		if ((status > 1)); then # 1 means that the job would change something
			problem "Nomad rejects $job.nomad.hcl" "$out"
		elif [[ $out = *"Failed to place"* ]]; then
			problem "no node can run $job.nomad.hcl: the top of that file lists what it needs" "${out%%$'\n\n'Job Modify*}"
		fi
	done
}

check_vault() {
	local out path paths=(sys/mounts/rxvision-pki sys/policies/acl/rxvision-server rxvision-kv/data/agent)
	is_legacy || paths+=("auth/$vault_auth/role/rxvision-server")
	for path in "${paths[@]}"; do
		if ! out=$(vault token capabilities "$path" 2>&1); then
			problem "cannot use Vault: set VAULT_ADDR and VAULT_TOKEN" "$out"
			return
		fi
		[[ $out = *root* || $out = *update* ]] || problem "VAULT_TOKEN may not write $path: use an administrator's token"
	done
	if is_standby && ! out=$(vault kv metadata get rxvision-kv/agent 2>&1); then
		problem "a standby needs the region's keys: restore this Vault from a snapshot of the active site's" "$out"
	fi
}

# check_consul also sets consul_acls to yes or no.
check_consul() {
	local out
	consul_acls=yes
	# Consul shows the secret of its anonymous token only to those who may write ACLs.
	if ! out=$(consul acl token read -id 00000000-0000-0000-0000-000000000002 2>&1); then
		if [[ $out = *"ACL support disabled"* ]]; then
			consul_acls=no
			return
		fi
		problem 'cannot use Consul: set CONSUL_HTTP_ADDR, and CONSUL_HTTP_TOKEN to a token with acl = "write"' "$out"
		consul_as "" catalog datacenters &>/dev/null || return 0 # it does not answer at all
	elif [[ $out = *"<hidden>"* ]]; then
		problem 'CONSUL_HTTP_TOKEN may not create tokens: use one with acl = "write"'
	elif ! is_legacy && ! out=$(consul acl auth-method read -name "$consul_auth" 2>&1); then
		problem "Consul has no auth method \"$consul_auth\": run \"nomad setup consul\", or set CONSUL_AUTH_METHOD" "$out"
	fi

	# DNS answers with what the default token may read. From Consul 1.15 it can have its own, which only a query tests.
	[[ $(consul_as "" catalog nodes -service consul 2>/dev/null) ]] || getent hosts consul.service.consul >/dev/null ||
		problem "Consul's DNS does not resolve consul.service.consul, so HAProxy would not find the servers: let its \
token read all nodes, the service \"consul\" and the prefix \"rxvision\""
}

# check_preconditions reports every check that fails, and exits if there is one.
check_preconditions() {
	local program problems=0
	[ -n "${NOMAD_VAR_blobs:-}" ] ||
		problem "set NOMAD_VAR_blobs to the store for models, such as s3://BUCKET?region=REGION"
	! is_standby || [ -e "$dir/env" ] || problem "a standby needs the region's token: copy the active site's env to $dir"
	for program in rxvision curl nomad vault consul; do
		if ! command -v "$program" >/dev/null; then
			problem "$program is not on the PATH: install it"
		elif declare -F "check_$program" >/dev/null; then
			"check_$program"
		fi
	done
	((problems == 0)) || fail "failed checks: $problems; nothing was changed"
}
