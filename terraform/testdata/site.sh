#!/usr/bin/env bash
# site.sh STEP runs a step of TestSite. This network namespace is the router between the hosts, and stands for AWS.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
repo=$(cd "$(dirname "$0")/../.." && pwd)
cd "$SITE_DIR"
readonly router=10.255.0.1 patience=900

# await TEXT COMMAND… repeats a command until it succeeds and prints the text.
await() {
	local end=$((SECONDS + patience)) out
	until out=$("${@:2}" 2>&1) && [[ $out == *"$1"* ]]; do
		((SECONDS < end)) || { echo "${*:2}: want \"$1\", got: $out" && return 1; }
		sleep 3
	done
}

# refused TEXT COMMAND… runs a command that must fail and print the text.
refused() {
	local out
	if out=$("${@:2}" 2>&1) || [[ $out != *"$1"* ]]; then
		echo "${*:2}: want a failure with \"$1\", got: $out"
		return 1
	fi
}

python() {
	env -i AWS_ENDPOINT_URL="$(<simulator)" AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test \
		AWS_DEFAULT_REGION=us-east-1 "${MOTO%/*}/python" "$@"
}
boto() { python -c "import json, sys; from boto3 import client; $1" "${@:2}"; }
output() { jq -r ".sites.value.$1" outputs.json; }
secret() { boto 'print(client("secretsmanager").get_secret_value(SecretId=sys.argv[1])["SecretString"])' "$(output "primary.secrets.$1")"; }
address() { cat "hosts/$1/local-ipv4"; }
rx() { NOMAD_ADDR=https://$(address "$1-server"):7646 NOMAD_CACERT=ca.pem NOMAD_TOKEN=$(<token) "$repo/out/bin/rxvision" "${@:2}"; }

# on HOST COMMAND… runs a command as root on a host.
on() {
	env -i PATH=/usr/sbin:/usr/bin nsenter --mount --pid --net --uts --ipc \
		--target "$(pgrep -x -P "$(pgrep -P "$(<"$1/pid")")" systemd)" "${@:2}"
}

# call SITE ROLE PORT/PATH [OPTION…] sends a request with the operator's token.
call() {
	curl -sS --fail-with-body --max-time 60 --noproxy '*' --cacert ca.pem --connect-to "::$(address "$1-$2"):" \
		-H "Authorization: Bearer $(<token)" "https://$2.global.rxvision:$3" "${@:4}"
}

# layer NAME LOWER mounts a writable copy of LOWER on NAME/root.
layer() {
	mkdir -p "$1"/{upper,work,root}
	mount -t overlay overlay -o "lowerdir=$2,upperdir=$PWD/$1/upper,workdir=$PWD/$1/work" "$1/root"
}

# start NAME [OPTION…] boots NAME/root. The options are for systemd-nspawn.
start() {
	mkdir -p "$SITE_CGROUP/$1"
	(
		echo 0 >"$SITE_CGROUP/$1/cgroup.procs"
		export SYSTEMD_SECCOMP=0 SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
		exec unshare --cgroup --pid --fork --mount-proc sh -ec 'mount -t cgroup2 none /sys/fs/cgroup; exec "$@"' sh \
			systemd-nspawn --quiet --boot --directory "$1/root" --machine "$1" --register no --keep-unit --console passive \
			--capability all --link-journal no --resolv-conf off "${@:2}" -- systemd.default_timeout_start_sec=$patience \
			systemd.mask={docker,containerd,unattended-upgrades,systemd-networkd-wait-online}.service \
			systemd.mask={docker.socket,apt-daily.service,apt-daily-upgrade.service}
	) &>"$1/log" &
	echo $! >"$1/pid"
}

# cut_power NAME kills a host.
cut_power() {
	echo 1 >"$SITE_CGROUP/$1/cgroup.kill"
	await "populated 0" cat "$SITE_CGROUP/$1/cgroup.events"
	find "$SITE_CGROUP/$1" -depth -type d -delete
	umount --lazy "$1/root"
	rm -rf "$1/pid" "/run/systemd/nspawn/propagate/$1"
}

# boot NAME starts a host with a new root disk, and with its data volume if it has one.
boot() {
	rm -rf "$1"
	layer "$1" "$PWD/image/upper:$repo/out/site/debian"
	{ echo "127.0.0.1 localhost" && sed "s/^/$router /" names; } >"$1/root/etc/hosts"
	cp aws.pem "$1/root/etc/ssl/certs/ca-certificates.crt"
	printf '[Manager]\nDefaultEnvironment=AWS_CA_BUNDLE=/etc/ssl/certs/ca-certificates.crt\n' >"$1/root/etc/systemd/system.conf"

	local options=(--network-namespace-path "/run/netns/$1") volume
	volume=$(jq -r '.data_volume // "" | sub("-"; "")' "hosts/$1/user-data")
	if [ -n "$volume" ]; then
		if [ ! -e "$1.device" ]; then
			truncate --size 20G "$1.volume"
			losetup --find --show "$1.volume" >"$1.device"
			# The device is detached once this process has ended with the test.
			{ sleep infinity <&3 &>/dev/null & } 3<"$(<"$1.device")"
			losetup --detach "$(<"$1.device")"
		fi
		options+=(--bind "$(<"$1.device"):/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_$volume")
	fi
	start "$1" "${options[@]}"
}

step_image() {
	mount -t tmpfs tmpfs /run
	layer image "$repo/out/site/debian"
	mkdir image/root/upload
	cp -r "$repo"/out/site/upload/* "$repo"/out/tools/{otelcol,victoria-logs} image/root/upload
	for script in install platform python; do
		unshare --mount sh -ec 'mount -t proc proc image/root/proc; mount --rbind /dev image/root/dev; "$@"' sh \
			env UPLOAD=/upload DEBIAN_FRONTEND=noninteractive INITRD=No chroot image/root bash "/upload/$script.sh"
	done
	start image --private-network
	await "" on image systemctl is-active basic.target
	on image env UPLOAD=/upload bash /upload/harden.sh
	cut_power image
}

step_network() {
	ip link set lo up
	ip address add 169.254.169.254 dev lo
	ip address add $router dev lo
	sysctl -q net.ipv4.ip_forward=1
}

step_cloud() {
	python "$repo/terraform/testdata/cloud.py"
	nft --file firewall.nft
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=AWS -keyout aws.key -out aws.pem \
		-addext "subjectAltName=$(sed 's/^/DNS:/' names | paste -sd,)"
	boto 'client("sqs").create_queue(QueueName="alerts"); client("sns").subscribe(
		TopicArn=sys.argv[1], Protocol="sqs", Endpoint="arn:aws:sqs:us-east-1:123456789012:alerts")' "$(output primary.alarm_topic_arn)"

	chroot "$repo/out/site/debian" /opt/feast/bin/python -c 'import sys, pandas
row = dict(patient_id=[1], time=[pandas.Timestamp.now(tz="UTC") - pandas.Timedelta(days=1)], age=[59], sex=[2])
row |= {name: [32.5] for name in "bmi pressure cholesterol ldl hdl ratio triglycerides glucose".split()}
sys.stdout.buffer.write(pandas.DataFrame(row).to_parquet())' >rows.parquet
	boto 'bucket, *a = sys.argv[1:]; [client("s3").upload_file(f, bucket, "feast/clinic/" + k) for f, k in zip(a[::2], a[1::2])]' \
		"$(output standby.buckets.data.name)" "$repo/examples/features/definitions.py" definitions.py \
		rows.parquet data/body.parquet rows.parquet data/blood.parquet
}

step_hosts() {
	for host in hosts/*; do
		host=${host#*/}
		ip netns add "$host"
		ip link add "${host::15}" up type veth peer vpc netns "$host"
		ip -netns "$host" -batch - <<-END
			link set lo up
			link set vpc up
			address add $(address "$host") peer $router dev vpc
			route add default via $router
		END
		ip address add $router peer "$(address "$host")" dev "${host::15}"
		boot "$host"
	done
	for host in hosts/*; do
		await "this host is configured" on "${host#*/}" journalctl --unit rxvision-first-boot
	done
	secret ca >ca.pem
	secret operator | jq -r .token >token
}

query() {
	on "$1-platform" curl -fsS 127.0.0.1:9090/api/v1/query --data-urlencode "query=$2" |
		jq -c '[.data.result[] | "\(.metric.job) \(.value[1])" | ltrimstr("rxvision-")] | sort'
}

step_scrape() {
	for site in primary standby; do
		await '["agent 1","autoscaler 2","collector 14","gateway 2","server 2"]' query $site 'sum by (job) (up)'
	done
	await '"server 1"' query primary 'sum by (job) (rxvision_nodes)'
	await 'scrape_interval: 15s' on primary-platform curl -fsS 127.0.0.1:9090/api/v1/status/config
}

step_logs() {
	cat >hello.hcl <<-'END'
		job "hello" {
		  type = "batch"
		  group "g" {
		    task "t" {
		      driver = "exec"
		      config {
		        command = "/bin/echo"
		        args    = ["{\"msg\": \"a line to find\", \"epoch\": 3}"]
		      }
		    }
		  }
		}
	END
	await "" rx primary job run --detach hello.hcl
	await "a line to find" rx primary logs 'job=hello epoch=3' --since 3h
	for host in hosts/*; do
		await "this host is configured" rx primary logs "node=$(<"$host/instance-id") component=first-boot" --since 3h
	done
	# Only a scrape with the token sees the names of namespaces.
	await '"server 1"' query primary 'sum by (job) (rxvision_jobs{namespace="default"})'
}

mlflow() { call "$1" server "7649/api/2.0/$2" -H 'Content-Type: application/json' "${@:3}"; }

has_run() {
	await '"kept"' mlflow "$1" "mlflow/runs/get?run_id=$(jq -r .run_id run.json)"
	await "the weights" mlflow "$1" "$(<artifact)"
}

step_mlflow() {
	await Default mlflow primary 'mlflow/experiments/get?experiment_id=0'
	mlflow primary mlflow/runs/create -d '{"experiment_id": "0", "run_name": "kept"}' | jq .run.info >run.json
	jq -r '.artifact_uri + "/weights" | sub(":/+"; "/artifacts/")' run.json >artifact
	mlflow primary "$(<artifact)" -X PUT -d "the weights"
	has_run primary
}

has_feature() {
	await '[32.5]' call "$1" gateway 8080/get-online-features -d '{"features": ["body:bmi"], "entities": {"patient_id": [1]}}'
}

step_features() { has_feature primary; }

# Two servers of each site never boot.
step_alert() {
	await "Prometheus cannot scrape the server" boto 'print(client("sqs").receive_message(QueueUrl="alerts", MaxNumberOfMessages=10))'
}

step_privileges() {
	local platform curl=(curl -fsS --cacert /etc/rxvision/ca.pem)
	platform=$(address primary-platform)
	refused 401 on primary-server "${curl[@]}" "https://$platform:7655/health"
	refused 401 on primary-agent "${curl[@]}" -u "rxvision:$(on primary-agent cat /etc/rxvision/collector/password)" \
		"https://$platform:7653/select/logsql/query?query=*"
	for port in 7650 7651 7655; do
		refused "(28)" on primary-agent "${curl[@]}" --max-time 2 "https://$platform:$port"
	done
	refused NOPERM on primary-gateway redis-cli -e --tls --cacert /etc/rxvision/ca.pem -h "$platform" -p 7651 \
		--user feast_reader --pass "$(secret gateway | jq -r '.platform.secrets["feast_reader-redis"]')" flushall

	local as_mlflow=(on primary-platform systemd-run --quiet --pipe --slice metadata --uid rxvision-mlflow)
	refused "(7)" "${as_mlflow[@]}" curl -sS 169.254.169.254
	for file in /etc/rxvision/{platform/backup.key,feast/env,prometheus/token,proxy/haproxy.cfg} /run/rxvision-roles/feast.json; do
		refused "Permission denied" "${as_mlflow[@]}" cat "$file"
	done
}

step_new_passwords() {
	local old
	old=$(on primary-agent cat /etc/rxvision/collector/password)
	secret server | jq '.password_salt = "2"' |
		boto 'client("secretsmanager").put_secret_value(SecretId=sys.argv[1], SecretString=sys.stdin.read())' "$(output primary.secrets.server)"
	for host in {primary,standby}-{server,platform,gateway} primary-agent; do
		on "$host" systemctl start rxvision-renew.service
	done
	await 401 curl -sS -w '%{http_code}' --noproxy '*' --cacert ca.pem -u "rxvision:$old" \
		"https://$(address primary-platform):7653/insert/ready"
	await "this host is configured" rx primary logs "node=$(<hosts/primary-agent/instance-id) component=renew" --since 3h
	has_run primary
	has_feature primary
}

step_new_platform_host() {
	cut_power primary-platform
	boot primary-platform
	await "a line to find" rx primary logs job=hello --since 3h
	has_run primary
	has_feature primary
}

step_fail_over() {
	await kept on standby-platform runuser -u postgres -- psql -h /var/lib/rxvision/platform/postgres -p 7650 -c 'TABLE runs' mlflow
	for role in server platform gateway agent; do cut_power primary-$role; done
	await "" rx standby recovery promote --old-site-stopped
	await "a line to find" rx standby logs job=hello --since 3h
	await '"agent 1"' query standby 'max by (job) (max_over_time(up[3h]))'
	has_run standby
	await run_id mlflow standby mlflow/runs/create -d '{"experiment_id": "0"}'
	has_feature standby
}

step_journals() {
	for pid in */pid; do
		cat "${pid%/*}/log"
		on "${pid%/*}" journalctl --no-pager --lines 60 || true
	done
}

"step_$1"
