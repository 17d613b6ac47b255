#!/usr/bin/env bash
# bucket-servers.sh OUT COMMAND... runs COMMAND beside servers for S3, Google Cloud Storage and Azure Blob Storage.
# COMMAND finds the URLs of three empty buckets in RXVISION_TEST_BUCKETS, and their credentials in the usual variables.
# OUT is the directory in which `make test-buckets` has installed the servers.
set -euo pipefail

[ $# -ge 2 ] || { echo "usage: bucket-servers.sh OUT COMMAND..." >&2; exit 1; }
out=$1
shift
dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
ip=127.$((RANDOM % 250 + 1)).$((RANDOM % 250 + 1)).1 # an address of its own, so that the ports are free

export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=$(openssl rand -hex 16) AWS_SESSION_TOKEN=
mkdir -p "$dir/s3/suite"
"$out/tools/versitygw" --port "$ip:9000" --access test --secret "$AWS_SECRET_ACCESS_KEY" --quiet posix "$dir/s3" \
	>"$dir/9000.log" 2>&1 &

export STORAGE_EMULATOR_HOST=$ip:9001
mkdir -p "$dir/gs/suite"
"$out/tools/fake-gcs-server" -scheme http -host "$ip" -port 9001 -backend memory -data "$dir/gs" >"$dir/9001.log" 2>&1 &

key=$(openssl rand -hex 16)
export AZURE_STORAGE_ACCOUNT=test AZURE_STORAGE_KEY=$(printf %s "$key" | base64)
export AZURE_STORAGE_DOMAIN=$ip:9002 AZURE_STORAGE_PROTOCOL=http AZURE_STORAGE_IS_LOCAL_EMULATOR=true
AZURITE_ACCOUNTS=test:$AZURE_STORAGE_KEY "$out/azurite/node_modules/.bin/azurite-blob" --blobHost "$ip" --blobPort 9002 \
	--inMemoryPersistence --skipApiVersionCheck --disableTelemetry --silent >"$dir/9002.log" 2>&1 &

for port in 9000 9001 9002; do
	curl -s -o /dev/null --noproxy '*' --retry 300 --retry-delay 1 --retry-connrefused "http://$ip:$port/" ||
		{ cat "$dir/$port.log" >&2; exit 1; }
done

# Azurite creates a container only for a signed request.
headers=("x-ms-date:$(LC_ALL=C date -u '+%a, %d %b %Y %T GMT')" x-ms-version:2021-12-02)
signature=$(printf 'PUT\n\n\n\n\n\n\n\n\n\n\n\n%s\n%s\n/test/test/suite\nrestype:container' "${headers[@]}" |
	openssl dgst -sha256 -hmac "$key" -binary | base64)
curl -fsS --noproxy '*' -X PUT -H "${headers[0]}" -H "${headers[1]}" -H "Authorization: SharedKey test:$signature" \
	"http://$ip:9002/test/suite?restype=container"

RXVISION_TEST_BUCKETS="s3://suite?region=us-east-1&use_path_style=true&endpoint=http://$ip:9000 gs://suite azblob://suite" \
	"$@"
