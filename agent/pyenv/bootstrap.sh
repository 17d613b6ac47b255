#!/bin/sh
# The steps of an installation that cannot count on a Python. They run no code of the tenant's. See install.py for the
# variables and the other steps.
#
#   bootstrap.sh uv VERSION [ARG...]   downloads uv to $RX_BUILD/uv. With ARGs, it gets pip from micromamba.
#   bootstrap.sh venv VERSION          creates $RX_ENV with a Python of the node
#   bootstrap.sh python RANGE ARG...   creates $RX_ENV with a Python from micromamba
#   bootstrap.sh conda ARG...          creates $RX_ENV with micromamba
#
# ARGs are micromamba's channels and packages.
set -eu
exec >&2
readonly invalid=65 no_python=66

# conda ARG... returns $invalid if no packages satisfy the arguments. Its output is in the file "log".
# With --quiet, that would lack the reason.
conda() {
	# micromamba keeps the times of files, on which their bytecode depends, only if it can link them within one mount.
	mkdir -p "$RX_ENV/conda-meta"
	: >>"$RX_ENV/conda-meta/history"
	if HOME=$RX_BUILD CONDA_PKGS_DIRS=$RX_ENV/.packages MAMBA_EXTRACT_THREADS=$RX_WORKERS "$RX_BUILD/bin/micromamba" install \
		--yes --no-rc --no-pyc --root-prefix "$RX_BUILD/mamba" --prefix "$RX_ENV" --override-channels \
		${SSL_CERT_FILE:+--ssl-verify "$SSL_CERT_FILE"} "$@" pip >log 2>&1; then
		rm -rf "$RX_ENV/.packages"
	elif grep -qiE 'could not solve|error parsing|invalid spec' log && ! grep -qiE 'download error|not loaded' log; then
		return $invalid
	else
		return 1
	fi
}

fail() {
	tail -n 60 log
	exit "$1"
}

step=$1
shift
case $step in
uv)
	version=$1 python=python3
	shift
	if [ $# != 0 ]; then
		conda "$@" || fail $?
		python=$RX_ENV/bin/python
	fi
	"$python" -c 'import pip' 2>/dev/null || exit $no_python
	exec "$python" -m pip install --quiet --no-cache-dir --no-user --no-deps --only-binary :all: --no-compile \
		--disable-pip-version-check --no-warn-script-location --target uv "uv==$version"
	;;
venv)
	python=$(bin/uv python find --no-config --no-project --system "cpython$1" 2>/dev/null) || exit $no_python
	bin/uv venv --quiet --no-config --no-project --allow-existing --relocatable --python "$(realpath "$python")" "$RX_ENV"
	;;
python)
	range=$1
	shift
	for limit in 3.13 3.14 4; do # many packages have no wheels for the newest Pythons
		conda "$@" "python $range,<$limit.0a0" && status=0 || status=$?
		[ "$status" = $invalid ] || break
	done
	[ "$status" = 0 ] || fail "$status"
	;;
conda)
	conda "$@" || fail $?
	;;
esac
exec "$RX_ENV/bin/python" -I install.py base
