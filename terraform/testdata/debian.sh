#!/usr/bin/env bash
# debian.sh DIR writes DIR/upload, with the files that Packer uploads, and DIR/debian, the root directory from which
# TestSite builds its image. Like packer/base-disk.sh, it installs the packages in advance, and only if they change.
set -euo pipefail

mkdir -p "$1/upload"
dir=$(cd "$1" && pwd)
rm -rf "$dir/upload/files"
cp -r packer/files packer/scripts/* tools/install/python/get.sh tools/peers/feast/requirements.txt \
	internal/cli/local/mlflow-requirements.txt "$dir/upload"
inputs=$(cat "$0" "$dir"/upload/{*packages.txt,*requirements.txt,python.sh} | sha256sum)
[ "$inputs" != "$(cat "$dir/inputs" 2>/dev/null)" ] || exit 0

echo "site: installing Debian 12, MLflow and Feast"
rm -rf --one-file-system "$dir/debian" "$dir/inputs"
INITRD=No mmdebstrap --quiet --variant=apt --skip=cleanup/apt/lists --dpkgopt=force-unsafe-io \
	--include="systemd-sysv,$(cat "$dir"/upload/*packages.txt | paste -sd,)" bookworm "$dir/debian"
cd "$dir/debian"
chroot . useradd --create-home admin
cp --remove-destination /etc/resolv.conf etc
cp /etc/ssl/certs/ca-certificates.crt etc/ssl/certs
unshare --mount sh -ec 'mount --bind ../upload mnt; mount -t proc proc proc; UPLOAD=/mnt chroot . bash /mnt/python.sh'
echo "$inputs" >"$dir/inputs"
