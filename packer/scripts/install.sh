#!/usr/bin/env bash
# install.sh updates Debian, and installs rxvision, the log collector and the packages in packages.txt.
set -euo pipefail

# On a cloud's first boot, cloud-init and apt's timers compete for the package database.
if [ -e /run/cloud-init/enabled ]; then cloud-init status --wait || true; fi
systemctl stop apt-daily.timer apt-daily-upgrade.timer apt-daily.service apt-daily-upgrade.service

# Packages must not start services, which would leave their state in the image. harden.sh removes this file.
printf '#!/bin/sh\nexit 101\n' | install -m 755 /dev/stdin /usr/sbin/policy-rc.d

echo 'Acquire::Languages "none";' >/etc/apt/apt.conf.d/50no-translations
apt-get -q update --error-on=any
mapfile -t packages <"$UPLOAD/packages.txt"
# User data is the boot document of rxvision. The images remove cloud-init, which would run scripts from there.
apt-get -qy -o DPkg::Lock::Timeout=600 -o DPkg::Options::=--force-confold --no-install-recommends --purge \
	dist-upgrade "${packages[@]}" "$UPLOAD"/rxvision_*.deb cloud-init-
rm -rf /etc/cloud /var/lib/cloud /etc/netplan/*.yaml /etc/ssh/sshd_config.d/*cloud*
install "$UPLOAD/otelcol" /usr/local/bin

systemctl enable rxvision-first-boot.service docker.service containerd.service
