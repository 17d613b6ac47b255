#!/bin/sh
# run-as.sh USER DIR COMMAND… gives USER the data directory DIR and read access to the task's secrets, then runs
# COMMAND as that user. Nomad's own "user" setting cannot do this, because Nomad writes templates as root. Options for
# setpriv may precede COMMAND. Secrets whose names start with "root." keep their permissions.
#
# run-as.sh - COMMAND… keeps the user. Both forms protect the task's directories and offer its logs to the collector.
set -eu

# Nomad lets every user write to these directories. USER could then replace this script, which runs as root, or plant
# a link among the logs.
logs=$NOMAD_ALLOC_DIR/logs
for path in . local "$NOMAD_SECRETS_DIR" "$NOMAD_ALLOC_DIR" "$logs"; do
	[ -w "$path" ] || continue # from version 2.0.1, Nomad may mount the logs read-only
	chown "$(id -u)" "$path"
	chmod 755 "$path"
done

# The collector reads only the logs that are linked here, beside Nomad's allocations. Other tenants of Nomad cannot add
# theirs, whatever they name their tasks.
links=$NOMAD_ALLOC_DIR/../../rxvision-logs
mkdir -p "$links"
find "$links" -xtype l -delete || true # another task may be doing the same
ln -sfT "$logs" "$links/$NOMAD_ALLOC_ID"

if [ "$1" = - ]; then
	shift
	exec "$@"
fi
user=$1 dir=$2
shift 2
group=$(id -g "$user")

install -d -m 700 -o "$user" -g "$group" "$dir"
# The set-group-ID bit makes renewed certificates inherit the group.
chgrp -R "$group" "$NOMAD_SECRETS_DIR"
chmod 2750 "$NOMAD_SECRETS_DIR"
find "$NOMAD_SECRETS_DIR" -type f ! -name 'root.*' -exec chmod 640 {} +

exec setpriv --reuid "$user" --regid "$group" --init-groups --no-new-privs "$@"
