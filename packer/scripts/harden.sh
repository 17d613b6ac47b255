#!/usr/bin/env bash
# harden.sh installs the settings in files/common, and removes everything that identifies the build machine or grants
# access to it. It must be the last step: afterward, Packer cannot log in again.
set -euo pipefail

cp -r --no-preserve=all "$UPLOAD/files/common/." /
chmod 755 /usr/local/sbin/rxvision-*
systemd-sysusers
chmod 440 /etc/sudoers.d/admin
rm -f /etc/sudoers.d/90-cloud-init-users /etc/systemd/network/90-build.network /usr/sbin/policy-rc.d
systemctl enable rxvision-identity.service rxvision-metadata-firewall.service systemd-networkd.service \
	systemd-resolved.service systemd-timesyncd.service apt-daily.timer apt-daily-upgrade.timer

systemctl start metadata.slice
nft --check --file /etc/rxvision-metadata.nft

usermod --password '*' root
usermod --password '*' admin
rm -rf /root/.ssh /home/*/.ssh /root/.bash_history /home/*/.bash_history /etc/ssh/ssh_host_*

# Stopping the service keeps it from saving the seed again at shutdown.
systemctl stop systemd-random-seed.service
rm -f /var/lib/systemd/random-seed /var/lib/systemd/credential.secret /var/lib/dbus/machine-id /etc/docker/key.json
rm -f /var/lib/dkms/mok.key
truncate --size 0 /etc/machine-id
echo localhost >/etc/hostname

apt-get clean
journalctl --relinquish-var
rm -rf "$UPLOAD" /var/lib/apt/lists/* /var/log/journal/*
find /var/log -type f -exec truncate --size 0 {} +
