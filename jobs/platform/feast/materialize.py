"""Copies the new rows of the Feast project in secrets/ to its Redis, or all rows if Redis has lost them.

The registry remembers how far each view is materialized, but not where to. After a promotion or the loss of Redis's
volume, an incremental run would therefore leave the store empty. A key in Redis tells whether it was ever filled.
"""

from datetime import datetime, timezone

from feast import FeatureStore
from feast.infra.online_stores.redis import RedisOnlineStore

store = FeatureStore("secrets")
redis = RedisOnlineStore()._get_client(store.config.online_store)
key = f"rxvision:materialized:{store.project}"
now = datetime.now(timezone.utc)

if redis.get(key) == b"complete":
    store.materialize_incremental(now)
else:
    print("The online store is new or incomplete: materializing all rows.", flush=True)
    redis.set(key, "started")
    store.materialize(datetime.fromtimestamp(0, timezone.utc), now)
    if not redis.set(key, "complete", xx=True):
        raise SystemExit("The online store was emptied during this run: run the job again.")
