#!/usr/bin/env bash
# debian.sh PACKAGE… installs those of the Debian packages that are missing, which requires root. It neither starts
# their services nor enables them at boot: the tests start what they need.
set -euo pipefail

if ! command -v dpkg-query >/dev/null; then
	echo "debian: this is not Debian; make sure that you have the equivalents of: $*" >&2
	exit 0
fi
missing=()
for package; do
	[ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0
if [ "$(id -u)" != 0 ]; then
	echo "debian: packages are missing; as root, run: $0 ${missing[*]}" >&2
	exit 1
fi

readonly policy=/usr/sbin/policy-rc.d

# boot_links prints the links through which systemd and System V init start services.
boot_links() {
	find /etc/systemd /etc/rc?.d -type l \( -path '*.wants/*' -o -path '*.requires/*' -o -name 'S[0-9][0-9]*' \) \
		2>/dev/null | sort || true
}

# restore disables the services that the installation enabled, and puts the host's own policy back.
restore() {
	local link name
	comm -13 <(echo "$links_before") <(boot_links) | while read -r link; do
		name=${link##*/}
		case $link in
		/etc/systemd/*) rm -f "$link" && echo "debian: disabled $name, which its package had enabled" ;;
		*) mv "$link" "${link%/*}/K${name#S}" ;;
		esac
	done
	rm -f "$policy"
	[ ! -e "$policy.rxvision" ] || mv "$policy.rxvision" "$policy"
}

links_before=$(boot_links)
[ ! -e "$policy" ] || mv "$policy" "$policy.rxvision"
trap restore EXIT
printf '#!/bin/sh\nexit 101\n' >"$policy" # refuses to start any service
chmod +x "$policy"

echo "debian: installing ${missing[*]}"
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq -o Dpkg::Use-Pty=0 --no-install-recommends "${missing[@]}" >/dev/null
