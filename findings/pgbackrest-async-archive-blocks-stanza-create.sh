#!/usr/bin/env bash
# In pgBackRest 2.45 (Debian 12), repeating "stanza-create" succeeds while a WAL segment is being archived, unless
# archive-async is on. It then exits with 50, "unable to acquire lock on file .../main-archive.lock". So a script that
# runs stanza-create at every start begins to fail at random once archiving becomes asynchronous.
set -euo pipefail
if ((EUID == 0)); then # PostgreSQL refuses root
	exec setpriv --reuid=nobody --regid=nogroup --clear-groups bash -c "$(<"$0")"
fi
folder=$(mktemp -d)
trap 'pg_ctl -s -D data stop -m immediate; rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq 'pgbackrest=2.45-*' 'postgresql-15=15.*' 'postgresql-client-15=15.*' libpq5 libxml2 libicu72
for package in *.deb; do dpkg-deb -x "$package" root; done
export PATH=$folder/root/usr/lib/postgresql/15/bin:$folder/root/usr/bin:$PATH
export LD_LIBRARY_PATH=$folder/root/usr/lib/$(uname -m)-linux-gnu

# Compressing with bzip2 takes seconds, as an upload would.
cat >backup.conf <<END
[global]
repo1-path=$folder/repo
lock-path=$folder/lock
spool-path=$folder/spool
log-level-file=off
compress-type=bz2
[main]
pg1-path=$folder/data
pg1-socket-path=$folder
END
backrest() { pgbackrest --config="$folder/backup.conf" --stanza=main "$@"; }
sql() { psql -h "$folder" -d postgres -Atqc "$1"; }
initdb -A trust --no-sync --wal-segsize=64 data >/dev/null
pg_ctl -s -D data -l postgres.log -o "-h '' -k $folder" start
backrest stanza-create

seen=
for mode in no-archive-async archive-async; do
	sql "CREATE TABLE \"$mode\" AS SELECT gen_random_uuid() FROM generate_series(1, 500000)"
	segment=$(sql 'SELECT pg_walfile_name(pg_switch_wal())')
	touch "data/pg_wal/archive_status/$segment.ready"
	backrest "--$mode" archive-push "$folder/data/pg_wal/$segment" &
	sleep 0.5
	status=0
	backrest stanza-create || status=$?
	kill -0 $! # it is still archiving
	wait $!
	rm "data/pg_wal/archive_status/$segment.ready"
	seen+="$mode: $status; "
done

echo "exit status of stanza-create with $seen"
[[ $seen = "no-archive-async: 0; archive-async: 50; " ]] || { echo changed; exit 1; }
echo "as described"
