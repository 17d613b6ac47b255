"""A Feast project with every value type, and the servers that it needs. conformance.py and generate.py share it."""
import contextlib
import datetime as dt
import decimal
import glob
import json
import math
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
import uuid
import warnings
import zoneinfo

warnings.simplefilter("ignore")

import pyarrow as pa
import pyarrow.parquet as pq
import yaml
from feast import Entity, FeatureService, FeatureStore, FeatureView, Field, FileSource, RequestSource
from feast import types as t
from feast.data_format import ParquetFormat
from feast.on_demand_feature_view import on_demand_feature_view
from feast.type_map import python_values_to_proto_values
from feast.protos.feast.types.EntityKey_pb2 import EntityKey
from feast.protos.feast.types.Value_pb2 import Value

UTC = dt.timezone.utc
FRESH = dt.datetime(2026, 1, 1, tzinfo=UTC)
EXPIRED = dt.datetime(1971, 1, 1, tzinfo=UTC)
TTL = dt.timedelta(days=50 * 365)  # recorded files stay valid
TIME = pa.timestamp("us", "UTC")
FEAST = os.path.join(os.path.dirname(sys.executable), "feast")


def text(r):
    return "".join(r.choice('ab "\\\n\x01<é世😀') for _ in range(r.randrange(8)))


def real(r):
    return r.choice([0.0, 1.0, -0.1, 1e-7, 1e20, math.inf, -math.inf, r.gauss(0, 1), r.gauss(0, 1e6), r.random()])


def new_uuid(r):
    return str(uuid.UUID(int=r.getrandbits(128)))


# The Feast type, the Arrow type and a generator for each kind of value.
SCALARS = {
    "bytes": (t.Bytes, pa.binary(), lambda r: r.randbytes(r.randrange(6))),
    "string": (t.String, pa.string(), text),
    "int32": (t.Int32, pa.int32(), lambda r: r.choice([0, -1, -2**31, r.randrange(2**31)])),
    # A null makes Feast round the other integers of its column through float64. The feature "big" has no nulls.
    "int64": (t.Int64, pa.int64(), lambda r: r.choice([0, -1, r.randrange(-2**53, 2**53)])),
    "float32": (t.Float32, pa.float32(), real),
    "float64": (t.Float64, pa.float64(), real),
    "bool": (t.Bool, pa.bool_(), lambda r: r.random() < 0.5),
    "timestamp": (t.UnixTimestamp, TIME, lambda r: FRESH - dt.timedelta(seconds=r.randrange(10**9))),
    "uuid": (t.Uuid, pa.string(), new_uuid),
    "time_uuid": (t.TimeUuid, pa.string(), new_uuid),
    "decimal": (t.Decimal, pa.string(), lambda r: str(decimal.Decimal(r.randrange(-10**9, 10**9)) / 1000)),
}


def many(make):
    return lambda r: [make(r) for _ in range(r.randrange(4))]


def distinct(make):
    return lambda r: list(dict.fromkeys(many(make)(r)))


def record(r):
    return {"x": r.random(), "s": text(r)}  # beside a null struct, Feast would store integers as floats


def document(r):
    return json.dumps({"n": r.randrange(100), "list": [text(r)]})


STRUCT = t.Struct({"x": t.Float64, "s": t.String})
ARROW_STRUCT = pa.struct([("x", pa.float64()), ("s", pa.string())])
ZONES = [zoneinfo.ZoneInfo("Europe/Berlin"), dt.timezone(dt.timedelta(hours=5, minutes=30)), UTC]

# These views are materialized from Parquet.
TYPED = {
    "scalars": SCALARS | {"image": (t.ImageBytes,) + SCALARS["bytes"][1:]},
    "lists": {n + "_list": (t.Array(f), pa.list_(a), many(g)) for n, (f, a, g) in SCALARS.items()},
    "sets": {n + "_set": (t.Set(f), pa.list_(a), distinct(g)) for n, (f, a, g) in SCALARS.items()},
    "nested": {
        "json": (t.Json, pa.string(), document),
        "json_list": (t.Array(t.Json), pa.list_(pa.string()), many(document)),
        "struct": (STRUCT, ARROW_STRUCT, record),
        "struct_list": (t.Array(STRUCT), pa.list_(ARROW_STRUCT), many(record)),
        # Feast would store an empty inner list as null.
        "matrix": (t.Array(t.Array(t.Int64)), pa.list_(pa.list_(pa.int64())), many(lambda r: [r.randrange(9), -1])),
    },
}
# Feast cannot materialize these from Parquet, so they are written with its converter and its store's writer.
WRITTEN = {
    "map": (t.Map, lambda r: {"n": r.randrange(9), "x": r.random(), "inner": record(r), "list": [text(r)], "no": None}),
    "map_list": (t.Array(t.Map), many(record)),
    "list_set": (t.Set(t.Array(t.String)), lambda r: [[text(r)], ["other", text(r)]]),
    "scalar_map": (t.ScalarMap, lambda r: {r.randrange(9): text(r), -1: "minus"}),
    "zoned": (t.ZonedTimestamp, lambda r: SCALARS["timestamp"][2](r).astimezone(r.choice(ZONES))),
}
# The join keys of other views, as a function of a row's number.
KEYS = {
    "id": (t.Int64, pa.int64(), lambda i: i),
    "city": (t.String, pa.string(), lambda i: f"città {i % 7}"),
    "blob": (t.Bytes, pa.binary(), lambda i: b"\xff\x00" + str(i).encode()),
    "day": (t.UnixTimestamp, TIME, lambda i: FRESH + dt.timedelta(days=i)),
}


def event_time(i):
    """Returns the time of row i: every fourth row has expired, and fractions of a second have 0, 3 or 6 digits."""
    return (EXPIRED if i % 4 == 3 else FRESH) + dt.timedelta(seconds=i, microseconds=[0, 1000, 1][i % 3])


def define(folder, rows, seed):
    """Writes the Parquet files, and returns the definitions."""
    r = random.Random(seed)
    entities = {}
    views = {}

    def view(name, keys, features, count=rows, **options):
        columns = {k: pa.array([g(i) for i in range(count)], a) for k, (_, a, g) in keys.items()}
        columns |= {n: pa.array([g(i) for i in range(count)], a) for n, (_, a, g) in features.items() if a}
        columns["ts"] = pa.array([event_time(i) for i in range(count)], TIME)
        path = f"{folder}/{name}.parquet"
        pq.write_table(pa.table(columns), path)
        owners = [entities.setdefault((k, f), Entity(name=f"{k}_{f}".lower(), join_keys=[k], value_type=f.to_value_type()))
                  for k, (f, _, _) in keys.items()]
        views[name] = FeatureView(
            name=name, entities=owners, **({"ttl": TTL} | options),
            schema=[Field(name=n, dtype=f[0]) for n, f in (keys | features).items()],
            source=FileSource(name=name, path=path, timestamp_field="ts", file_format=ParquetFormat()))

    def nullable(make):
        return lambda i: None if i == 2 or i > 3 and r.random() < 0.1 else make(r)

    def number(offset):
        return t.Float64, pa.float64(), lambda i: i + offset

    by_id = {"id": KEYS["id"]}
    for name, features in TYPED.items():
        view(name, by_id, {n: (f, a, nullable(g)) for n, (f, a, g) in features.items()})
    view("written", by_id, {n: (f, None, None) for n, (f, _) in WRITTEN.items()})
    view("stats", by_id, {"rate": number(0.5), "big": (t.Int64, pa.int64(), lambda i: 2**63 - 1 - i)})
    view("forever", by_id, {"rate": number(0.25)}, ttl=dt.timedelta(0))
    view("narrow", {"id": (t.Int32, pa.int32(), lambda i: i)}, {"small": number(0.125)})
    view("pairs", {k: KEYS[k] for k in ["id", "city"]}, {"visits": number(100)})
    view("blobs", {"blob": KEYS["blob"]}, {"size": number(200)})
    view("days", {"day": KEYS["day"]}, {"sales": number(300)})
    view("global", {}, {"total": number(400)}, count=1)
    view("offline", by_id, {"x": number(0)}, online=False)
    view("retired", by_id, {"x": number(0)}, enabled=False)

    @on_demand_feature_view(
        sources=[views["stats"][["rate"]], RequestSource(name="order", schema=[Field(name="amount", dtype=t.Float64)])],
        schema=[Field(name="fee", dtype=t.Float64)], mode="pandas")
    def fees(rows):
        return (rows["rate"].astype(float) * rows["amount"]).to_frame("fee")

    stats = views["stats"]
    services = [
        FeatureService(name="types", features=[views[name] for name in TYPED]),
        FeatureService(name="keys", features=[views[name] for name in ["stats", "pairs", "global"]]),
        FeatureService(name="transfer", features=[
            stats[["rate"]].with_name("sender").with_join_key_map({"id": "from_id"}),
            stats[["rate"]].with_name("receiver").with_join_key_map({"id": "to_id"})]),
        FeatureService(name="checkout", features=[views["forever"], fees]),
    ]
    return [*entities.values(), *views.values(), fees, *services]


def create(folder, registry, online_store, rows, seed, **settings):
    """Applies and materializes the project "shop". Returns the store, and the values of the view "written"."""
    os.makedirs(folder)
    settings = {"project": "shop", "provider": "local", "registry": registry, "online_store": online_store,
                "offline_store": {"type": "duckdb"}, "entity_key_serialization_version": 3} | settings
    with open(f"{folder}/feature_store.yaml", "w") as f:
        yaml.safe_dump(settings, f)
    store = FeatureStore(folder)
    with contextlib.chdir(folder), contextlib.redirect_stdout(None):
        store.apply(define(folder, rows, seed))
        names = [v.name for v in store.list_feature_views() if v.name not in ["written", "global", "offline", "retired"]]
        store.materialize(EXPIRED, FRESH + dt.timedelta(days=1), names)
        # With DuckDB, Feast cannot materialize a view without entities.
        with open("dask.yaml", "w") as f:
            yaml.safe_dump(settings | {"offline_store": {"type": "dask"}}, f)
        FeatureStore(folder, fs_yaml_file=pathlib.Path("dask.yaml")).materialize(EXPIRED, FRESH, ["global"])
        os.remove("dask.yaml")
        store.refresh_registry()

    r = random.Random(seed)
    written = [{n: None if i == 2 else g(r) for n, (_, g) in WRITTEN.items()} for i in range(rows)]
    data = [(EntityKey(join_keys=["id"], entity_values=[Value(int64_val=i)]),
             {n: python_values_to_proto_values([v], WRITTEN[n][0].to_value_type())[0] for n, v in row.items()},
             event_time(i), None) for i, row in enumerate(written)]
    view = store.get_feature_view("written")
    store._get_provider().online_write_batch(store.config, view, data, None)
    return store, written


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def post(port, body):
    """Returns the status and the JSON of a response from /get-online-features."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/get-online-features", json.dumps(body).encode(),
                                     {"Content-Type": "application/json"})
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
    except urllib.error.HTTPError as e:
        response = e
    return response.status, json.load(response)


class Servers(contextlib.ExitStack):
    """Starts servers on free ports. Leaving the context stops them and removes the folder."""

    def __enter__(self):
        self.folder = self.enter_context(tempfile.TemporaryDirectory(prefix="feast-"))
        os.chmod(self.folder, 0o755)
        return self

    def start(self, *command, stop=signal.SIGTERM, ready=None, **options):
        """Runs a command, in which PORT stands for a free port, and returns that port once it is open."""
        port = free_port()
        log = self.enter_context(open(f"{self.folder}/{port}.log", "w+"))
        process = subprocess.Popen([c.replace("PORT", str(port)) for c in command], stdout=log, stderr=log, **options)
        self.callback(process.wait)
        self.callback(process.send_signal, stop)
        deadline = time.monotonic() + 300
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                if not ready or ready(port):
                    return port
            time.sleep(0.1)
        log.seek(0)
        raise SystemExit(f"{command[0]} did not start:\n{log.read()}")

    def redis(self):
        return self.start("redis-server", "--port", "PORT", "--bind", "127.0.0.1", "--save", "", cwd=self.folder)

    def postgres(self):
        """Starts a server whose user and database are both "postgres"."""
        self.bin = os.path.dirname(os.path.realpath(shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))))
        data = f"{self.folder}/postgres"
        os.mkdir(data)
        user = {"cwd": data}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            user["user"] = "nobody"
            shutil.chown(data, "nobody")
        subprocess.run([f"{self.bin}/initdb", "-D", data, "-U", "postgres", "-A", "trust", "-E", "UTF8", "-N", "--no-locale"],
                       check=True, stdout=subprocess.DEVNULL, **user)

        def ready(port):
            return subprocess.run([f"{self.bin}/pg_isready", "-qh", "127.0.0.1", "-p", str(port)]).returncode == 0

        return self.start(f"{self.bin}/postgres", "-D", data, "-h", "127.0.0.1", "-p", "PORT", "-k", "", "-F",
                          "-c", "timezone=UTC", stop=signal.SIGINT, ready=ready, **user)

    def feast(self, folder):
        return self.start(FEAST, "-c", folder, "serve", "--port", "PORT", "--max-requests", "0",
                          ready=lambda port: post(port, {})[0] == 422)


def sql_registry(port):
    return {"registry_type": "sql", "path": f"postgresql+psycopg://postgres@127.0.0.1:{port}/postgres"}


def redis_store(port, db=0):
    return {"type": "redis", "connection_string": f"127.0.0.1:{port},db={db}"}


def postgres_store(port):
    return {"type": "postgres", "host": "127.0.0.1", "port": port, "database": "postgres", "db_schema": "online",
            "user": "postgres", "password": "unused", "sslmode": "disable"}
