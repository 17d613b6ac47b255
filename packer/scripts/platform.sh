#!/usr/bin/env bash
# platform.sh installs the programs and units of the platform host. First boot configures and starts them.
set -euo pipefail

mapfile -t packages <"$UPLOAD/platform-packages.txt"
apt-get -qy -o DPkg::Lock::Timeout=600 --no-install-recommends install "${packages[@]}"
systemctl mask haproxy.service postgresql.service prometheus.service prometheus-alertmanager.service redis-server.service
pg_dropcluster 15 main
rm -f /etc/ssl/private/ssl-cert-snakeoil.key /etc/ssl/certs/ssl-cert-snakeoil.pem

install "$UPLOAD/victoria-logs" /usr/local/bin
cp -r --no-preserve=all "$UPLOAD/files/platform/." /
