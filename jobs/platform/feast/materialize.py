"""Copies the new rows of the Feast project in secrets/ to its Redis, or all rows if Redis has lost them.

The registry remembers how far each view is materialized, but not where to. After a promotion or the loss of Redis's
volume, an incremental run would therefore leave the store empty. A key in Redis tells whether it was ever filled.

Redis keeps a value unless a row is newer. If an operator sets that key to "repair", one run replaces all values.

At a standby site, the script waits for the promotion.
"""

import pathlib
import time
from datetime import datetime, timezone

import sqlalchemy
from feast import FeatureStore
from feast.infra.online_stores.redis import RedisOnlineStore
from feast.repo_config import load_repo_config


def wait_until_writable(url):
    """Waits while PostgreSQL is a standby. Raises OperationalError if it is unreachable for five minutes."""
    engine, reached = sqlalchemy.create_engine(url), time.monotonic()
    print("Waiting until the registry accepts writes.", flush=True)
    while True:
        try:
            with engine.connect() as connection:
                if not connection.scalar(sqlalchemy.text("SELECT pg_is_in_recovery()")):
                    return
            reached = time.monotonic()
        except sqlalchemy.exc.OperationalError:
            if time.monotonic() - reached > 300:
                raise
        time.sleep(1)


secrets = pathlib.Path("secrets")
wait_until_writable(load_repo_config(secrets, secrets / "feature_store.yaml").registry.path)
store = FeatureStore("secrets")
redis = RedisOnlineStore()._get_client(store.config.online_store)
key = f"rxvision:materialized:{store.project}"
now = datetime.now(timezone.utc)
state = redis.get(key)

if state == b"complete":
    store.materialize_incremental(now)
else:
    print("The online store is new, incomplete or to be repaired: materializing all rows.", flush=True)
    store.config.online_store.skip_dedup = state == b"repair"
    redis.set(key, "started", nx=True)
    store.materialize(datetime.fromtimestamp(0, timezone.utc), now)
    if not redis.set(key, "complete", xx=True):
        raise SystemExit("The online store was emptied during this run: run the job again.")
