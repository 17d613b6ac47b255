#!/usr/bin/env bash
# site.sh WORLD NAME ADDRESS is the first process of one site of world.sh, whose network is descriptor 9. It starts a
# cluster and two spot nodes, and follows docs/operate/reference-architecture.md. The site west becomes the standby.
set -euo pipefail
world=$1 name=$2 address=$3 dir=$1/$2
source tools/platform/lib.sh
export HOME=$dir/private
mkdir -p "$dir/logs"
install -d -m 700 "$HOME" "$dir/region"
ln -s ../bin "$dir/bin"
trap 'touch "$dir/failed"' EXIT

# 1. The host. Its file of names stands in for Consul's DNS.
ip link set lo up
ip link add eth0 up type veth peer "$name" netns /proc/self/fd/9
nsenter --net=/proc/self/fd/9 ip link set "$name" up master world
exec 9<&-
ip address add "$address/24" dev eth0
nft -D "site=$address" -f examples/reference/firewall.nft
echo "$address" rxvision-{haproxy,postgres,redis,logs,mlflow,prometheus,alertmanager,feast-{redis,server}}.service.consul |
	cat /etc/hosts - >"$dir/hosts"
mount --bind "$dir/hosts" /etc/hosts

# 2. The cluster. A standby's Vault starts from a copy of the active site's.
standby=
if [ "$name" = west ]; then
	standby=yes
	cp -a "$world"/east/private/{vault,vault-keys.json} "$HOME"
	cp "$world/east/region/env" "$dir/region"
fi
NODE=$name INTERFACE=eth0 ADDRESS=$address CGROUP=${world##*/}-$name \
	tools/platform/cluster.sh "$dir" "$dir/cluster.env" --empty >/dev/null &
await "Consul, Vault and Nomad" test -s "$dir/cluster.env"
cat >>"$dir/cluster.env" <<END
unset POSTGRES_ADDR NOMAD_VAR_{collector_url,redis_addr,log_store,gateway_url}
export SITE=$name NETWORK=$address/32 S3_URL=https://s3.test FEATURES_URL='$FEATURES_URL'
export DATA=$world/data PYTHON_ENV=$world/python NOMAD_VAR_cdn_cert_file=$world/private/cdn.pem
export NOMAD_VAR_mlflow_user=nobody NOMAD_VAR_feast_user=nobody
source $(printf %q "$PWD/examples/reference/small.sh")
END

# 3. The installation.
for bucket in blobs backup; do cp "$world/private/s3.json" "$dir/region/$bucket.json"; done
(source "$dir/cluster.env" && STANDBY=$standby examples/reference/install.sh "$dir/region" "$address") |
	while read -r line; do say "$name: $line"; done

# 4. Spot nodes, which a cloud would start. Writing to spot-N.notice interrupts one.
(
	source "$dir/cluster.env"
	umask 077
	vault kv get -field=token rxvision-kv/consul-agent >"$HOME/consul-token"
	source "$dir/region/env"
	[ -n "$standby" ] || rxvision node intro --node-pool spot --uses 0 --ttl 720h >"$world/private/spot-token" 2>/dev/null
)
for i in 1 2; do
	supervise "spot-$i" env PATH="$world/uv:/usr/sbin:/usr/bin:/sbin:/bin" RXVISION_PYTHON_INDEX=http://198.18.0.2:8000 \
		"$dir/bin/rxvision" agent --name "$name-spot-$i" --data-dir "$dir/spot-$i" --node-pool spot \
		--spot --spot-provider file --spot-file "$dir/spot-$i.notice" --host-path "$world/python" --host-path "$world/uv" \
		--server consul://rxvision --consul-token-file "$HOME/consul-token" --intro-token-file "$world/private/spot-token" \
		--tls-ca "$dir/region/ca.pem" --task-addr "$address" --http-addr "127.0.0.1:775$i" --dynamic-ports "1${i}000-1${i}999" \
		--cgroup "${world##*/}-$name-spot-$i.slice" --task-users "7${i}000-7${i}999" --gpus none \
		--docker-host none --podman-host none --spare-workers 0
done

# 5. The first model.
promote() {
	curl -fsS --cacert "$NOMAD_CACERT" -H @"$HOME/header" -H X-MLflow-Workspace:vision \
		--json '{"name": "products", "alias": "champion", "version": "1"}' \
		"https://$address:7649/api/2.0/mlflow/registered-models/alias"
}
if [ -z "$standby" ]; then
	source "$dir/cluster.env"
	source examples/reference/settings.sh
	source "$dir/region/env"
	export NOMAD_NAMESPACE=vision
	echo "Authorization: Bearer $NOMAD_TOKEN" >"$HOME/header"
	cd examples/reference
	await MLflow rxvision model link products
	say "training the first version on a spot node"
	./train.sh train-1 100 --queue &>"$HOME/train.log" || { cat "$HOME/train.log" >&2; exit 1; }
	say "$(grep '^registered version' "$HOME/train.log")"
	promote >/dev/null
	await "the import from MLflow" nomad job run -detach serve.nomad.hcl
	rxvision model require products champion "$DATA" --annotations test.csv --min 0.5 --spot --node-pool spot \
		--allow-lost-classes &>"$HOME/require.log" || { cat "$HOME/require.log" >&2; exit 1; }
	say "$(grep -o 'products:1: accuracy [0-9.]*' "$HOME/require.log"); the alias now needs an evaluation"
	await "the first answer" curl -fsS -o "$HOME/answer" -H @"$HOME/header" \
		--data-binary @"$DATA/photos/0000-9.png" "https://$address:9443/v1/models/products/classify?seller_id=30"
	say "first answer through the CDN: $(jq -c '.classes[0]' "$HOME/answer")"
fi
touch "$dir/ready"
wait
