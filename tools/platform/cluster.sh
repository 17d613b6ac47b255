#!/usr/bin/env bash
# cluster.sh DIR ENV_FILE [OPTION] runs in the PID namespace that run.sh creates. It plays the cluster that a team
# already has, and restarts Consul, Vault and Nomad as systemd would. site.sh sets NODE, INTERFACE, ADDRESS and CGROUP.
set -euo pipefail
dir=$1 env_file=$2 option=${3:-} cgroup=${CGROUP:-${1##*/}}
source tools/platform/lib.sh
install -d -m 700 "$HOME"
mkdir -p "$dir/logs"

export VAULT_ADDR=http://127.0.0.1:8200 NOMAD_ADDR=http://127.0.0.1:4646

has_leader() { curl -fsS "$1/v1/status/leader" | grep -q :; }
unseal() { jq '{key: .keys[0]}' "$HOME/vault-keys.json" | curl -fsS -d @- "$VAULT_ADDR/v1/sys/unseal"; }

run_vault() {
	vault server -config "$HOME/vault.hcl" &
	local pid=$!
	[ ! -s "$HOME/vault-keys.json" ] || await "Vault to unseal" unseal
	wait "$pid"
}

uuid=/proc/sys/kernel/random/uuid
consul_token=$(<$uuid) dns_token=$(<$uuid) nomad_consul_token=$(<$uuid)

consul_put() { curl -fsS -X PUT -H @"$HOME/consul-header" -d @- "http://127.0.0.1:8500/v1/acl/$1" >/dev/null; }

# consul_grant NAME TOKEN RULES creates a policy, and a token that has it.
consul_grant() {
	jq -n --arg name "$1" --arg rules "$3" '{Name: $name, Rules: $rules}' | consul_put policy
	printf '{"SecretID":"%s","Policies":[{"Name":"%s"}]}' "$2" "$1" | consul_put token
}

echo "X-Consul-Token: $consul_token" >"$HOME/consul-header"
cat >"$HOME/consul.hcl" <<END
server               = true
bootstrap_expect     = 1
bind_addr            = "127.0.0.1"
data_dir             = "$HOME/consul"
disable_update_check = true
acl {
  enabled        = true
  default_policy = "deny"
  tokens {
    initial_management = "$consul_token"
    agent              = "$consul_token"
    default            = "$dns_token"
  }
}
performance { raft_multiplier = 1 }
limits { http_max_conns_per_client = 2000 }
ports {
  serf_wan = -1
  grpc_tls = -1
}
END
supervise consul consul agent -config-file "$HOME/consul.hcl"

cat >"$HOME/vault.hcl" <<END
disable_mlock = true
api_addr      = "$VAULT_ADDR"
storage "file" { path = "$HOME/vault" }
listener "tcp" {
  address     = "127.0.0.1:8200"
  tls_disable = true
}
END
supervise vault run_vault
await Vault curl -fsS "$VAULT_ADDR/v1/sys/seal-status"
[ -e "$HOME/vault-keys.json" ] ||
	curl -fsS -d '{"secret_shares":1,"secret_threshold":1}' -o "$HOME/vault-keys.json" "$VAULT_ADDR/v1/sys/init"
vault_token=$(jq -r .root_token "$HOME/vault-keys.json")
await "Vault to unseal" unseal

await Consul curl -fsS -H @"$HOME/consul-header" http://127.0.0.1:8500/v1/acl/token/self
consul_grant dns "$dns_token" '
node_prefix "" { policy = "read" }
service "consul" { policy = "read" }
service_prefix "rxvision" { policy = "read" }'
consul_grant nomad "$nomad_consul_token" '
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }'

volumes=$dir/volumes
install -d -m 700 -o nobody "$volumes/models"
declare -A host_volumes=([rxvision]=$volumes)
for i in 0 1 2; do host_volumes["rxvision-server[$i]"]=$volumes/server-$i; done
for name in postgres redis feast-redis prometheus alertmanager logs; do host_volumes[rxvision-$name]=$volumes/$name; done
mkdir -p "${host_volumes[@]}"
meta=(rxvision.gpus=all rxvision.gateway=yes rxvision.collector=yes rxvision.mlflow=yes rxvision.feast=yes)

start_nomad() {
	cat >"$HOME/nomad.hcl" <<END
name                 = "${NODE:-$HOSTNAME}"
data_dir             = "$dir/nomad"
bind_addr            = "127.0.0.1"
disable_update_check = true
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
acl { enabled = true }
limits { http_max_conns_per_client = 0 }
server {
  enabled          = true
  bootstrap_expect = 1
}
client {
  enabled           = true
  network_interface = "${INTERFACE:-lo}"
  cgroup_parent     = "$cgroup.slice"
  max_kill_timeout  = "6m" # gateways and HAProxy wait for open streams
  cpu_total_compute = 12000 # enough for all jobs on a small machine
  memory_total_mb   = 32000
  options           = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
$(for name in "${!host_volumes[@]}"; do echo "  host_volume \"$name\" { path = \"${host_volumes[$name]}\" }"; done)
  meta {
$(for pair in "${meta[@]}"; do echo "    \"${pair%=*}\" = \"${pair#*=}\""; done)
  }
}
consul { token = "$nomad_consul_token" }
plugin "raw_exec" {
  config { enabled = true }
}
vault {
  enabled = true
  address = "$VAULT_ADDR"
  token   = "$vault_token"
}
END
	supervise nomad nomad agent -config "$HOME/nomad.hcl"
	await Nomad has_leader "$NOMAD_ADDR"
	nomad_token=$(curl -fsS -X POST "$NOMAD_ADDR/v1/acl/bootstrap" | jq -r .SecretID)
	legacy_tokens=true
}

# start_stand_in starts an rxvision region that is set up like Nomad 1.10. It holds no Vault token, and templates can
# read Consul only with their tasks' logins.
start_stand_in() {
	local name flags=("${meta[@]/#/--meta=}")
	# rxvision refuses nested volumes. This one is never mounted: it only marks the node.
	host_volumes[rxvision]=$volumes/marker
	mkdir "$volumes/marker"
	for name in "${!host_volumes[@]}"; do flags+=("--host-volume=$name,path=${host_volumes[$name]}"); done
	echo "$nomad_consul_token" >"$HOME/consul-token"
	echo anonymous >"$HOME/anonymous-token"
	ln -s rxvision "$dir/bin/stand-in"
	mv "$dir/bin/nomad" "$dir/bin/nomad-pinned"
	install tools/platform/stand-in-cli.sh "$dir/bin/nomad"

	supervise nomad-server stand-in server --dev --single-user --consul-task-identity --data-dir "$HOME/nomad" \
		--http-addr 127.0.0.1:4646 --rpc-addr 127.0.0.1:4647 --raft-addr 127.0.0.1:4648 --min-heartbeat-ttl 1m \
		--consul-register --consul-service nomad --consul-token-file "$HOME/consul-token"
	supervise nomad stand-in agent --data-dir "$dir/nomad" --server 127.0.0.1:4647 --raw-exec "${flags[@]}" \
		--cgroup "$cgroup.slice" --docker-host none --podman-host none --spare-workers 0 --vault-addr "$VAULT_ADDR" \
		--consul-register --consul-service nomad-client --consul-token-file "$HOME/consul-token" \
		--consul-template-token-file "$HOME/anonymous-token"
	await "the stand-in" has_leader "$NOMAD_ADDR"
	consul_put auth-method <<-END
		{"Name": "nomad-workloads", "Type": "jwt", "Config": {
			"JWKSURL": "$NOMAD_ADDR/.well-known/jwks.json", "BoundAudiences": ["consul.io"],
			"ClaimMappings": {"nomad_namespace": "nomad_namespace", "nomad_job_id": "nomad_job_id"}
		}}
	END
	nomad_token=
	legacy_tokens=false
}

has_node() {
	echo "X-Nomad-Token: $nomad_token" | curl -fsS -H @- "$NOMAD_ADDR/v1/nodes" |
		jq -e '.[0] | .Status == "ready" and .Drivers.raw_exec.Healthy'
}

if [ "$option" = --stand-in ]; then start_stand_in; else start_nomad; fi
await "the node" has_node

umask 077
cat >"$env_file" <<END
export PATH="$dir/bin:\$PATH"
export VAULT_ADDR=$VAULT_ADDR VAULT_TOKEN=$vault_token
export NOMAD_ADDR=$NOMAD_ADDR NOMAD_TOKEN=$nomad_token
export CONSUL_HTTP_TOKEN=$consul_token
export NOMAD_VAR_rxvision=$dir/bin/rxvision NOMAD_VAR_victoria_logs=$dir/bin/victoria-logs
export NOMAD_VAR_server_user=nobody NOMAD_VAR_gateway_user=nobody NOMAD_VAR_logs_user=nobody
export NOMAD_VAR_otelcol=$dir/bin/otelcol NOMAD_VAR_collector_user=nobody
export NOMAD_VAR_collector_url=https://127.0.0.1:7653/insert/opentelemetry/v1/logs
export NOMAD_VAR_data_dir=$volumes NOMAD_VAR_blobs='file://$volumes/models?shared=true'
export NOMAD_VAR_vault_addr=$VAULT_ADDR NOMAD_VAR_redis_addr=127.0.0.1:7651 POSTGRES_ADDR=127.0.0.1:7650
export NOMAD_VAR_legacy_tokens=$legacy_tokens NOMAD_VAR_log_store=https://127.0.0.1:7653
export NOMAD_VAR_bind=${ADDRESS:-127.0.0.1} NOMAD_VAR_socket_dir=$dir NOMAD_VAR_min_healthy_time=2s
export NOMAD_VAR_trusted_proxies='["127.0.0.1/32"]' NOMAD_VAR_gateway_url=https://127.0.0.1:8443
export NOMAD_VAR_cgroup=$cgroup-tasks.slice NOMAD_VAR_agent_args='["--docker-host=none", "--podman-host=none"]'
END
say "Consul, Vault and Nomad are up on 127.0.0.1:4646"

if [ "$option" != --empty ]; then
	source "$env_file"
	jobs/platform/install.sh "$dir/region" localhost | while read -r line; do say "$line"; done
	(
		source "$dir/region/env"
		await "a node to check the model" rxvision model push fashion examples/fashion/fashion.onnx
		nomad job run -detach jobs/examples/fashion.nomad.hcl >/dev/null
		echo "X-Nomad-Token: $NOMAD_TOKEN" >"$HOME/header"
		await "the first answer" curl -fsS -o "$HOME/answer" --cacert "$NOMAD_CACERT" -H @"$HOME/header" \
			--data-binary @examples/fashion/images/0000-9.png https://localhost:8443/v1/models/fashion/classify
	)
	say "first answer through HAProxy: $(jq -c '.classes[0]' "$HOME/answer")"
fi
echo "In another terminal, run: source $env_file"
echo "Ctrl-C ends everything and deletes the data."
wait
