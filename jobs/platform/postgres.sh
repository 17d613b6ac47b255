#!/bin/sh
# postgres.sh BIN DIR [OPTION…] runs PostgreSQL for postgres.nomad.hcl, with its data in DIR/data and its socket in DIR.
set -eu
bin=$1 dir=$2 data=$2/data
shift 2

if [ ! -d "$data" ]; then
	rm -rf "$data.new"
	"$bin/initdb" --pgdata "$data.new" --pwfile secrets/password --auth scram-sha-256 --encoding UTF8 --no-locale
	mv "$data.new" "$data"
fi

# role NAME [PASSWORD_FILE] and database NAME print statements that can be repeated.
role() {
	printf '%s\n' "SELECT 'CREATE ROLE $1' WHERE to_regrole('$1') IS NULL \\gexec"
	[ $# = 1 ] || printf "ALTER ROLE %s LOGIN PASSWORD '%s';\n" "$1" "$(sed "s/'/''/g" "$2")"
}

database() {
	printf '%s\n' "SELECT 'CREATE DATABASE $1 OWNER $1' WHERE '$1' NOT IN (SELECT datname FROM pg_database) \\gexec"
}

# The passwords are set at every start, because a promoted standby has those from the other site's Vault.
statements() {
	echo 'SET log_min_error_statement = panic;'
	role postgres secrets/password
	role jobs
	database jobs
	# MLflow has a database of its own, which the users for jobs cannot open.
	if [ "$(cat secrets/mlflow-password)" != none ]; then
		role mlflow secrets/mlflow-password
		database mlflow
		echo 'REVOKE ALL ON DATABASE mlflow FROM PUBLIC;'
	fi
	# So has Feast's registry. It holds pickled Python, so those who only serve features must not write it.
	if [ "$(cat secrets/feast-password)" != none ]; then
		role feast
		role feast_reader secrets/feast-reader-password
		database feast
		echo 'REVOKE ALL ON DATABASE feast FROM PUBLIC; GRANT CONNECT ON DATABASE feast TO feast_reader;'
		printf '%s\n' '\connect feast' 'SET log_min_error_statement = panic;'
		echo 'ALTER DEFAULT PRIVILEGES FOR ROLE feast GRANT SELECT ON TABLES TO feast_reader;'
		role feast secrets/feast-password # last, so that it creates no table before the default privileges
	fi
}

sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 -v VERBOSITY=terse -h "$dir" -p "$NOMAD_PORT_db" -U postgres "$@"; }

# set_up waits until the server accepts writes. If a statement fails, it stops the server.
set_up() {
	until [ ! -e "$data/standby.signal" ] && [ "$(sql -c 'SELECT pg_is_in_recovery()' 2>/dev/null)" = f ]; do
		kill -0 $$ 2>/dev/null || return 0
		sleep 0.5
	done
	statements | sql || kill -INT $$
}
(set_up &) # not a child of the server, which would take its failure for a crash

exec "$bin/postgres" -D "$data" -h "$NOMAD_IP_db" -p "$NOMAD_PORT_db" -k "$dir" \
	-c hba_file="$NOMAD_TASK_DIR/pg_hba.conf" -c ssl=on \
	-c ssl_cert_file="$NOMAD_SECRETS_DIR/tls.pem" -c ssl_key_file="$NOMAD_SECRETS_DIR/tls.pem" "$@"
