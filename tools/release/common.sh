# Settings and functions for the release scripts. The output depends on the commit, and not on the time or the user.

tools=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
shopt -s inherit_errexit
umask 022
export LC_ALL=C
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$tools" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH

die() { echo "release: $*" >&2; exit 1; }

# work is a directory that is removed when the script exits.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# pack ARGUMENT… runs tar with a fixed order, time, owner and permissions.
pack() { tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 --mode=go-w,a+rX "$@"; }

# for_arch ARCH COMMAND… runs a command with the Go settings of a release for amd64 or arm64.
for_arch() {
	local -A cross=([amd64]=x86_64-linux-gnu-gcc [arm64]=aarch64-linux-gnu-gcc)
	local arch=$1 cc=gcc
	shift
	[ "$arch" = "$(go env GOHOSTARCH)" ] || cc=${cross[$arch]}
	command -v "$cc" >/dev/null || die "$cc not found: install crossbuild-essential-$arch"
	GOFLAGS='-trimpath -buildvcs=false' GOOS=linux GOARCH=$arch GOAMD64=v1 GOARM64=v8.0 CGO_ENABLED=1 CC=$cc \
		CGO_CFLAGS='-O2 -g -Wno-deprecated-declarations' "$@"
}

# compile ARCH VERSION COMMIT OUTPUT builds the rxvision in the current directory.
compile() {
	local cli=github.com/rxvision/rxvision/internal/cli
	echo "release: building rxvision $2 for $1"
	GOGC=${GOGC:-400} GOMEMLIMIT=${GOMEMLIMIT:-3GiB} \
		for_arch "$1" go build -ldflags="-w -X $cli.Version=$2 -X $cli.commit=$3" -o "$4" ./cmd/rxvision
}

# minimal_debian DIR [PACKAGE…] installs a Debian with systemd in DIR, unless that exists.
minimal_debian() {
	[ ! -d "$1" ] || return 0
	echo "release: installing a minimal Debian"
	rm -rf "$1.new"
	mmdebstrap --quiet --variant=apt --include="systemd systemd-sysv curl iproute2 procps ${*:2}" \
		"$(source /etc/os-release && echo "$VERSION_CODENAME")" "$1.new"
	mv "$1.new" "$1"
}

# previous_package PROGRAM COMMIT TREE FILE packages the previous release's program, named rxvision-VERSION, with the
# scripts and units of its commit. The libraries and examples come from TREE, whose program is replaced.
previous_package() {
	mkdir "$work/previous"
	git archive "$2" tools/release | tar -x -C "$work/previous"
	install "$1" "$3/bin/rxvision"
	"$work/previous/tools/release/deb.sh" "$3" "${1##*-}" "$(go env GOHOSTARCH)" "$4"
}
