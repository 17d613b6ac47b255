#!/usr/bin/env bash
# deb.sh TREE VERSION ARCH OUTPUT makes a Debian package from the contents of a release archive (bin, lib, examples
# and doc) and the files in tools/release/deb.
set -euo pipefail
source "$(dirname "$0")/common.sh"

[ $# = 4 ] || die "usage: deb.sh TREE VERSION ARCH OUTPUT"
readonly tree=$1 version=$2 arch=$3 output=$4 root=$work/root

cp -r "$tools/release/deb" "$root"
mkdir -p "$root"/usr/{bin,lib/rxvision,share/doc}
# The program looks for ONNX Runtime in ../lib, relative to its real path.
cp -r "$tree/bin" "$tree/lib" "$root/usr/lib/rxvision"
ln -s ../lib/rxvision/bin/rxvision "$root/usr/bin/rxvision"
cp -r "$tree/examples" "$root/usr/share/rxvision"
cp -r "$tree/doc" "$root/usr/share/doc/rxvision"
mv "$root/copyright" "$root/usr/share/doc/rxvision"
chmod -R u=rwX,go=rX "$root"
chmod 750 "$root"/etc/rxvision/*

glibc=$(readelf --version-info --wide "$tree"/{bin,lib}/* | sed -n 's/.*Name: GLIBC_\([0-9.]*\) .*/\1/p' | sort -V | tail -n 1)

# In a Debian version, only a tilde makes a snapshot sort before its release.
cat >"$root/DEBIAN/control" <<END
Package: rxvision
Version: ${version/-/\~}
Architecture: $arch
Maintainer: The rxvision authors
Section: admin
Priority: optional
Installed-Size: $(find "$root" -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
Depends: libc6 (>= $glibc), libgcc-s1, libstdc++6, nftables, passwd, zlib1g
Recommends: ca-certificates, g++, git, libgl1, libglib2.0-0t64 | libglib2.0-0, libgomp1, make, python3-dev, python3-pip
Suggests: e2fsprogs, libheif1, libheif-plugin-libde265, python3-pip
Description: GPU scheduler and model server that runs Nomad jobs
 This package contains the command-line client, the server, the agent, the
 gateway and ONNX Runtime for CPUs. The services stay disabled until you give
 them certificates and enable them. For NVIDIA GPUs, also run
 "rxvision runtime install cuda".
END
(cd "$root" && find etc -type f -printf '/%p\n' | sort >DEBIAN/conffiles)
(cd "$root" && find lib usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
find "$root" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
dpkg-deb --root-owner-group -Zzstd --build "$root" "$output" >/dev/null
