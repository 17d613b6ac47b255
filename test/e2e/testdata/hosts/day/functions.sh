# Shell functions for the server's host.

# account NAME adds a Unix user, whose home outlives the host.
account() { useradd --create-home --home-dir "/srv/shared/$1" "$1" && chown -R "$1:" "/srv/shared/$1"; }

# as NAME COMMAND… runs a command or one of these functions as that user.
as() { runuser -u "$1" -- bash -c 'cd && source /project/day/functions.sh && "$@"' - "${@:2}"; }

token() { grep -oiP '"token": *"\K[^"]+' ~/.config/rxvision/login.json; }

# call PORT/PATH [OPTION…] sends a request with the token of the login, or with $KEY.
call() {
	curl -sS --fail-with-body --cacert /etc/rxvision/ca.pem -H "Authorization: Bearer ${KEY:-$(token)}" \
		"https://10.9.0.1:$1" "${@:2}"
}

api() { call "7646/v1/$1" "${@:2}"; }

# holds QUERY succeeds if Prometheus, behind a forwarded port, returns a series.
holds() { curl -fsS 127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" | grep '"value"'; }
