#!/usr/bin/env bash
# install.sh DIR HOST installs a region in an existing Nomad cluster. See docs/operate/add-gpus-to-nomad.md.
#
# DIR receives the region's root certificate, and a file "env" with its address and management token. HOST is the name
# under which this machine reaches HAProxy. The script needs nomad, vault, consul, rxvision and curl, and tokens for
# Nomad, Vault and Consul in the environment. Set the jobs' variables as NOMAD_VAR_NAME.
#
#   NOMAD_NAMESPACE     namespace of the jobs; no other one can use their roles (default: default)
#   VAULT_AUTH_PATH     mount path of the JWT auth method with which Nomad's tasks log in (default: jwt-nomad)
#   NOMAD_JWKS_URL      where Vault reaches Nomad's public keys, if it lacks that method (default: below NOMAD_ADDR)
#   CONSUL_AUTH_METHOD  auth method with which Nomad's tasks log in to Consul (default: nomad-workloads)
#
# With NOMAD_VAR_standby, it installs a standby site. Vault must then be a copy of the active site's, and DIR must have
# that site's "env". After a promotion, run it again with NOMAD_VAR_backup instead, which starts MLflow and Feast's server.
#
# If it fails, fix the cause and run it again: it keeps the secrets and data that exist.
set -euo pipefail

fail() { echo "install: $*" >&2; exit 1; }
is_standby() { [ -n "${NOMAD_VAR_standby:-}" ]; }

[ $# = 2 ] || fail "usage: install.sh DIR HOST"
umask 077
mkdir -p "$1"
dir=$(cd "$1" && pwd)
host=$2
cd "$(dirname "$0")" # the job files read other files here

# The jobs that need no token from the region, and all jobs.
first_jobs=(servers haproxy gateways redis postgres alertmanager logs collector)
[ -z "${NOMAD_VAR_mlflow_artifacts:-}" ] || is_standby || first_jobs+=(mlflow)
[ -z "${NOMAD_VAR_feast_projects:-}" ] || first_jobs+=(feast-redis)
jobs=("${first_jobs[@]}" agents prometheus)
[ -z "${NOMAD_VAR_feast_projects:-}" ] || is_standby || jobs+=(feast-server)
[ -z "${NOMAD_VAR_cdn_cert_file:-}" ] || jobs+=(cdn)

namespace=${NOMAD_NAMESPACE:-default}
vault_auth=${VAULT_AUTH_PATH:-jwt-nomad}
consul_auth=${CONSUL_AUTH_METHOD:-nomad-workloads}
source ./check.sh
check_preconditions

# describe JOB prints what Nomad knows about a job and its newest allocation.
describe() {
	local alloc
	nomad job status "rxvision-$1"
	alloc=$(nomad job allocs -t '{{range .}}{{.CreateTime}} {{.ID}}{{"\n"}}{{end}}' "rxvision-$1" | sort -n | tail -n 1)
	[ -n "$alloc" ] || return 0
	nomad alloc status "${alloc#* }"
	nomad alloc logs -stderr -tail -n 20 "${alloc#* }"
}

# await WHAT JOB COMMAND… repeats the command until it succeeds, and reports every half minute that it still waits.
# After five minutes it fails, and describes JOB unless that is "-".
await() {
	local what=$1 job=$2 deadline=$((SECONDS + 300)) report=$((SECONDS + 30)) out
	shift 2
	until out=$("$@" 2>&1); do
		if ((SECONDS >= deadline)); then
			[ "$job" = - ] || describe "$job" >&2 || true
			fail "timed out waiting for $what: $out"
		elif ((SECONDS >= report)); then
			echo "Still waiting for $what: $out"
			report=$((SECONDS + 30))
		fi
		sleep 0.3
	done
}

run() {
	local job out
	for job; do
		out=$(nomad job run -detach "$job.nomad.hcl" 2>&1) || fail "nomad job run $job.nomad.hcl: $out"
		echo "Submitted rxvision-$job."
		[[ $out != *[Ww]arning* ]] || echo "$out"
	done
}

# materialize fills the online features now or, at a standby, right after its promotion.
materialize() {
	run feast-materialize
	nomad job periodic force -detach rxvision-feast-materialize >/dev/null
}

# is_running JOB succeeds if an allocation of the job runs. Otherwise it prints the last event of each task.
is_running() {
	local format='{{range .}}{{if eq .DesiredStatus "run"}}[{{.ClientStatus}}]{{range .TaskStates}}{{$last := ""}}
		{{- range .Events}}{{$last = .DisplayMessage}}{{end}} {{$last}}; {{end}}{{end}}{{else}}no allocation{{end}}' out
	out=$(nomad job allocs -t "$format" "rxvision-$1") || return
	[[ $out = *"[running]"* ]] || { echo "$out"; return 1; }
}

# is_applied succeeds if the newest run of feast-apply has completed for all projects.
is_applied() {
	local version states
	version=$(nomad job inspect -t '{{.Version}}' rxvision-feast-apply) || return
	states=$(nomad job allocs -t "{{range .}}{{if eq .JobVersion $version}}[{{.ClientStatus}}]{{end}}{{end}}" \
		rxvision-feast-apply) || return
	[[ $states =~ ^(\[complete\])+$ ]] || { echo "$states"; return 1; }
}

is_registered() {
	[[ $(consul catalog nodes -service rxvision 2>/dev/null) ]] ||
		{ echo "it has no service \"rxvision\"; Nomad's Consul token or binding rules must allow that name"; return 1; }
}

# region COMMAND… runs a command against the new region instead of the Nomad cluster.
region() (
	unset NOMAD_NAMESPACE NOMAD_REGION NOMAD_CAPATH NOMAD_CLIENT_CERT NOMAD_CLIENT_KEY NOMAD_TLS_SERVER_NAME
	source "$dir/env"
	"$@"
)

write_env() {
	printf 'export NOMAD_ADDR=%q NOMAD_CACERT=%q NOMAD_TOKEN=%q\n' "https://$host:${NOMAD_VAR_api_port:-7646}" \
		"$dir/ca.pem" "$1" >"$dir/env"
}

# create_secret NAME FIELD VALUE stores a secret in Vault, unless it exists: cas=0 refuses to overwrite it.
create_secret() {
	local out
	out=$(printf '{"options":{"cas":0},"data":{"%s":"%s"}}' "$2" "$3" |
		vault write "rxvision-kv/data/$1" - 2>&1) || [[ $out = *check-and-set* ]] || { echo "$out"; return 1; }
}

create_password() { create_secret "$1" password "$(od -An -N24 -tx1 /dev/urandom | tr -d ' \n')"; }

# create_vault_roles lets each job, and no other, log in with the policy of its name.
create_vault_roles() {
	local file policy job jwks=("jwks_url=${NOMAD_JWKS_URL:-${NOMAD_ADDR:-http://127.0.0.1:4646}/.well-known/jwks.json}")
	vault auth list | grep "^$vault_auth/" >/dev/null || vault auth enable -path="$vault_auth" jwt >/dev/null
	if ! vault read "auth/$vault_auth/config" &>/dev/null; then
		[ -z "${NOMAD_CACERT:-}" ] || jwks+=("jwks_ca_pem=@$NOMAD_CACERT")
		vault write "auth/$vault_auth/config" "${jwks[@]}" jwt_supported_algs=RS256,EdDSA >/dev/null ||
			fail "Vault cannot use ${jwks[0]}: set NOMAD_JWKS_URL"
	fi
	for file in vault/rxvision-*.hcl; do
		policy=$(basename "$file" .hcl)
		job=$policy
		[ -e "${job#rxvision-}.nomad.hcl" ] || job+=s # such as rxvision-servers
		# The period lets a token outlast an outage of Vault of 36 hours.
		vault write "auth/$vault_auth/role/$policy" - >/dev/null <<-END
			{
				"role_type": "jwt", "bound_audiences": ["vault.io"], "user_claim": "sub",
				"bound_claims": {"nomad_namespace": "$namespace", "nomad_job_id": "$job"},
				"token_policies": ["$policy"], "token_type": "service", "token_period": "72h"
			}
		END
	done
}

# create_consul_token NAME POLICY stores a new token in Vault, unless the one there still works.
create_consul_token() {
	local token
	token=$(vault kv get -field=token "rxvision-kv/consul-$1")
	[ -z "$token" ] || ! consul_as "$token" acl token read -self &>/dev/null || return 0
	token=$(consul acl token create -description "rxvision $1" -policy-name "$2" | awk '$1 == "SecretID:" { print $2 }')
	printf %s "$token" | vault kv put "rxvision-kv/consul-$1" token=- >/dev/null
}

create_consul_acls() {
	local name verb description="rxvision's templates in namespace $namespace"
	for name in rxvision-reader rxvision-agent; do
		consul acl policy read -name "$name" &>/dev/null && verb=update || verb=create
		consul acl policy "$verb" -name "$name" -rules "@consul/$name.hcl" >/dev/null
	done
	create_consul_token server rxvision-reader
	create_consul_token gateway rxvision-reader
	create_consul_token agent rxvision-agent
	! is_legacy || return 0 # templates then read with the token of Nomad's client

	consul acl role read -name rxvision-reader &>/dev/null ||
		consul acl role create -name rxvision-reader -policy-name rxvision-reader >/dev/null
	consul acl binding-rule list -method "$consul_auth" | grep "$description\$" >/dev/null ||
		consul acl binding-rule create -method "$consul_auth" -description "$description" -bind-type role \
			-bind-name rxvision-reader >/dev/null \
			-selector "value.nomad_namespace == \"$namespace\" and value.nomad_job_id matches \"^rxvision-\""
}

has_leader() {
	local leader
	leader=$(curl -fsS --cacert "$NOMAD_CACERT" "$NOMAD_ADDR/v1/status/leader") || return
	[[ $leader = *:* ]] || { echo "they have not elected one"; return 1; }
}

metrics_token_works() {
	local secret
	secret=$(vault kv get -field=token rxvision-kv/metrics) && NOMAD_TOKEN=$secret nomad acl token self
}

connect_database() {
	vault kv get -field=password rxvision-kv/postgres | vault write rxvision-database/config/postgres \
		plugin_name=postgresql-database-plugin allowed_roles=jobs username=postgres password=- tls_ca=@"$dir/ca.pem" \
		password_authentication=scram-sha-256 \
		connection_url="postgresql://{{username}}:{{password}}@$postgres_addr/postgres?sslmode=verify-full"
}

# 1. Vault and Consul: the root certificate, keys, policies, passwords, roles and tokens.
vault/setup.sh | tail -n 1
vault read -field=certificate rxvision-pki/cert/ca >"$dir/ca.pem"
for name in redis postgres prometheus alertmanager logs logs-write logs-store mlflow mlflow-database \
	feast{,_reader}-{database,redis} feast-server; do
	await "Vault's key/value engine" - create_password "$name"
done
for name in server agent gateway; do create_secret "consul-$name" token ''; done # empty if Consul has no ACLs
# These receivers notify nobody; see docs/operate/customize-alerts.md.
create_secret alert-receivers yaml 'receivers: [{name: page}, {name: ticket}]'
is_legacy || create_vault_roles
[ "$consul_acls" = no ] || create_consul_acls

# 2. Everything that needs no token from the region.
run "${first_jobs[@]}"
token=
[ ! -e "$dir/env" ] || token=$(region printenv NOMAD_TOKEN)
write_env "$token"
for job in servers haproxy; do await "rxvision-$job to run" "$job" is_running "$job"; done
await "the servers to appear in Consul" servers is_registered
[ -z "${NOMAD_VAR_cdn_cert_file:-}" ] || NOMAD_VAR_cdn_ca=$(<"$dir/ca.pem") run cdn
if is_standby; then
	run agents prometheus
	[ -z "${NOMAD_VAR_feast_projects:-}" ] || materialize
	for job in "${jobs[@]}"; do await "rxvision-$job to run" "$job" is_running "$job"; done
	echo "The standby is installed."
	exit
fi
await "the servers' leader, through HAProxy at $host" servers region has_leader
echo "The servers have a leader."

# 3. The region's first token, the token with which agents enroll, and the one with which Prometheus scrapes.
if [ -z "$token" ]; then
	token=$(region nomad acl bootstrap -t '{{.SecretID}}') || fail "if the region exists, use the DIR of its installation"
	write_env "$token"
fi
token=$(region rxvision node intro --uses 0 --ttl 720h 2>"$dir/errors") || fail "$(<"$dir/errors")"
rm "$dir/errors"
printf %s "$token" | vault kv put rxvision-kv/agent token=- >/dev/null
run agents
echo 'operator { policy = "read" }' | region nomad acl policy apply rxvision-metrics - >/dev/null
if ! region metrics_token_works &>/dev/null; then
	token=$(region nomad acl token create -name prometheus -policy rxvision-metrics -t '{{.SecretID}}')
	printf %s "$token" | vault kv put rxvision-kv/metrics token=- >/dev/null
fi
run prometheus

# 4. Short-lived database users for jobs. They act as one role, so that tables outlive the user who created them.
postgres_addr=${POSTGRES_ADDR:-rxvision-postgres.service.consul:7650}
vault secrets list | grep '^rxvision-database/' >/dev/null ||
	vault secrets enable -path=rxvision-database database >/dev/null
await "Vault to reach PostgreSQL at $postgres_addr" postgres connect_database
vault write rxvision-database/roles/jobs db_name=postgres default_ttl=1h max_ttl=720h >/dev/null \
	creation_statements="CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}' VALID UNTIL '{{expiration}}' IN ROLE jobs;
		ALTER ROLE \"{{name}}\" SET ROLE jobs;"

# 5. Feast. Its server can only read the registry, so the definitions come first.
if [ -n "${NOMAD_VAR_feast_projects:-}" ]; then
	await "rxvision-feast-redis to run" feast-redis is_running feast-redis
	run feast-apply
	await "Feast's definitions to be applied" feast-apply is_applied
	materialize
	run feast-server
	[ -z "${NOMAD_VAR_feast_records:-}" ] || run feast-skew
fi

for job in "${jobs[@]}"; do await "rxvision-$job to run" "$job" is_running "$job"; done
echo "The region is installed. To use it, run: source $dir/env"
