#!/bin/sh
# install.sh resolve ARGS  writes the versions that the requirements lead to, to .rx-pins.txt
# install.sh install ARGS  creates the environment RX_ENV with the versions in .rx-pins.txt
# install.sh sync          creates the environment RX_ENV with the versions in uv.lock
#
# ARGS name the requirements, as for "uv pip install". They are in the working directory. RX_TOOLS is a directory that
# is kept between calls. The exit code is 65 if no versions satisfy the requirements.
set -eu
exec >&2

pinned=0.13.15
if ! uv=$(command -v uv); then
	uv=$RX_TOOLS/uv-$pinned/bin/uv
	if [ ! -x "$uv" ]; then
		python3 -c 'import pip' 2>/dev/null ||
			{ echo "The node has neither uv nor pip: install one of them there, or use an image."; exit 1; }
		rm -rf "$RX_TOOLS/uv.partial"
		python3 -m pip install --quiet --no-cache-dir --no-user --only-binary :all: --disable-pip-version-check \
			--no-warn-script-location --target "$RX_TOOLS/uv.partial" "uv==$pinned"
		mv "$RX_TOOLS/uv.partial" "$RX_TOOLS/uv-$pinned"
	fi
fi

export UV_CACHE_DIR="$RX_TOOLS/cache" UV_LINK_MODE=copy UV_PYTHON_DOWNLOADS=never UV_NO_PROGRESS=1
export UV_SYSTEM_CERTS=1 UV_COMPILE_BYTECODE=1 # the task cannot write bytecode itself
python=$("$uv" python find --system)

step=$1
shift
case $step in
resolve)
	# Without -r, the files are arguments.
	for word; do
		shift
		[ "$word" = -r ] || set -- "$@" "$word"
	done
	"$uv" pip compile --quiet --python "$python" --no-header --no-annotate --output-file .rx-pins.txt "$@" ||
		exit $(($? == 1 ? 65 : 2)) # uv exits with 2 if it cannot reach the index
	;;
install)
	"$uv" venv --quiet --allow-existing --python "$python" "$RX_ENV"
	"$uv" pip install --python "$RX_ENV/bin/python" --no-editable --constraint .rx-pins.txt "$@"
	;;
sync)
	"$uv" venv --quiet --allow-existing --python "$python" "$RX_ENV"
	if [ -z "${UV_DEFAULT_INDEX:-}" ]; then
		UV_PROJECT_ENVIRONMENT=$RX_ENV "$uv" sync --python "$python" --frozen --no-install-project --no-editable
	else # the lock names the files of the index that wrote it
		"$uv" export --quiet --frozen --no-emit-project --no-editable --output-file .rx-pins.txt
		"$uv" pip install --python "$RX_ENV/bin/python" --no-deps --requirement .rx-pins.txt
	fi
	;;
esac
