"""Compares a gateway with the real Feast: python conformance.py RXVISION [SEED [ROWS [STORE]]].

Feast writes random rows of every type to each store. The gateway's answers must equal those of Feast's server, apart
from the differences in docs/models/features.md, and they must equal Feast's training join.
"""
import base64
import collections
import datetime as dt
import json
import math
import os
import random
import sys
import time

import project as p

import numpy as np
import pandas as pd
import yaml
from feast import FeatureStore, FeatureView, Field, PushSource, StreamFeatureView
from feast import types as t
from feast.on_demand_feature_view import on_demand_feature_view

NEVER = "1970-01-01T00:00:00Z"
counts = collections.Counter()
mismatches = {}


def check(ok, *what):
    if not ok:
        raise AssertionError(" ".join(map(str, what)))


def same(name, got, want, source):
    """Counts a comparison of (value, ...) tuples, and remembers the first mismatch of each feature."""
    if (canonical(name, got[0]), *got[1:len(want)]) == (canonical(name, want[0]), *want[1:]):
        counts[f"values equal to {source}"] += 1
    else:
        mismatches.setdefault((name, source), f"{name}: got {got}, but {source} has {want}")


def plain(v):
    """Returns a Python or Arrow value in the form of the HTTP API."""
    match v:
        case bytes():
            return base64.b64encode(v).decode()
        case dt.datetime():
            return int(v.timestamp())
        case float() if not math.isfinite(v):
            return None if math.isnan(v) else "Infinity" if v > 0 else "-Infinity"
        case list() | np.ndarray():
            return [plain(e) for e in v]
        case dict():
            return {str(k): plain(e) for k, e in v.items()}
    return v


def canonical(name, v):
    """Returns text that tells 1 from 1.0 and from true, and ignores the order of sets and maps."""
    if name.endswith("_set") and v:
        v = sorted(v, key=json.dumps)
    return json.dumps(v, sort_keys=True)


def ask(port, request):
    """Returns the value, status and event time of each row, by column."""
    status, answer = p.post(port, request)
    check(status == 200, status, answer, str(request)[:300])
    return {name: list(zip(r["values"], r["statuses"], r.get("event_timestamps", [None] * len(r["values"])), strict=True))
            for name, r in zip(answer["metadata"]["feature_names"], answer["results"], strict=True)}


def expected(name, value, status, at, expires):
    """Applies the documented differences to a value from Feast's server."""
    if at == NEVER:
        counts["difference: unknown entity"] += status != "NOT_FOUND"
        return None, "NOT_FOUND", at
    if expires and dt.datetime.fromisoformat(at) + p.TTL < dt.datetime.now(p.UTC):
        counts["difference: expired"] += 1
        return None, "OUTSIDE_MAX_AGE", at
    if value == -2**63 and name.endswith("timestamp"):
        counts["difference: null timestamp"] += 1
        return None, status, at
    return value, status, at


def compare_with_server(ours, theirs, entities):
    check(ours.keys() == theirs.keys(), "names", list(ours), list(theirs))
    for name in ours:
        if name.endswith("scalar_map"):  # Feast's server writes null for all
            continue
        for got, want in zip(ours[name], theirs[name], strict=True):
            if name not in entities:
                want = expected(name, *want, expires=not name.startswith("forever"))
            same(name, got, want, "Feast's server")


def compare_with_training(store, ours, features, entities):
    frame = pd.DataFrame(entities | {"row": range(len(next(iter(ours.values())))), "event_timestamp": dt.datetime.now(p.UTC)})
    training = store.get_historical_features(frame, features, full_feature_names=True).to_arrow().sort_by("row")
    for name in ours.keys() - entities.keys():
        for got, want in zip(ours[name], training[name].to_pylist(), strict=True):
            same(name, got, (plain(want),), "training")


def compare(store, written, gateway, feast, forwards):
    # Unknown entities and duplicates are mixed in.
    ids = list(range(len(written))) + [-1, len(written), 0, 0]
    random.shuffle(ids)
    key = {name: [make(i) for i in ids] for name, (_, _, make) in p.KEYS.items()}
    by_id = {"id": ids}

    def read(port, features, entities):
        selection = {"feature_service" if isinstance(features, str) else "features": features}
        return ask(port, selection | {"entities": plain(entities), "full_feature_names": True})

    def both(features, entities, server=True):
        ours = read(gateway, features, entities)
        if server:
            compare_with_server(ours, read(feast, features, entities), entities)
        compare_with_training(store, ours, store.get_feature_service(features) if isinstance(features, str) else features, entities)

    both("types", by_id)
    both("keys", {"city": key["city"], "id": ids})
    both("transfer", {"from_id": ids, "to_id": ids[::-1]})
    both(["forever:rate", "stats:rate"], by_id)
    both(["narrow:small"], by_id)
    both(["days:sales"], {"day": key["day"]})
    both(["narrow:small", "stats:big"], by_id, server=False)  # Feast's server uses one type of key for both views
    if not forwards:
        both(["blobs:size"], {"blob": key["blob"]}, server=False)  # Feast's server cannot take such keys

    refs = ["written:" + name for name in p.WRITTEN]
    ours = read(gateway, refs, by_id)
    compare_with_server(ours, read(feast, refs, by_id), by_id)
    for name in p.WRITTEN.keys() - ({"scalar_map"} if forwards else set()):
        for i, got in zip(ids, ours["written__" + name], strict=True):
            want = written[i][name] if 0 <= i < len(written) and i % 4 != 3 else None
            want = want.isoformat() if isinstance(want, dt.datetime) else plain(want)
            same(name, got, (want,), "what was written")

    # Feast's server computes on-demand features from expired values. Training does not.
    both("checkout", by_id | {"amount": [i + 0.5 for i in ids]}, server=False)


def use_feast_client(folder, store, gateway):
    """Reads through the gateway with Feast's own client, from a project that the path names."""
    os.mkdir(folder)
    with open(f"{store.repo_path}/feature_store.yaml") as f:
        settings = yaml.safe_load(f)
    settings["online_store"] = {"type": "remote", "path": f"http://127.0.0.1:{gateway}/v1/features/shop"}
    with open(f"{folder}/feature_store.yaml", "w") as f:
        yaml.safe_dump(settings, f)
    got = FeatureStore(folder).get_online_features(["stats:rate", "stats:big"], [{"id": i} for i in [1, 3, -1]]).to_dict()
    want = {"id": [1, 3, -1], "rate": [1.5, None, None], "big": [2**63 - 2, None, None]}
    check(got == want, "Feast's client got", got, "but should have", want)


def change_registry(store, gateway):
    """Applies other kinds of views while the gateway runs. It also changes a view, and reads both versions."""
    def apply(*features, value):
        stats = store.get_feature_view("stats")
        view = FeatureView(name="later", entities=[store.get_entity("id_int64")], source=stats.batch_source,
                           schema=[Field(name="id", dtype=t.Int64)] + [Field(name=f, dtype=t.Float64) for f in features])
        store.apply([view])
        store.refresh_registry()
        store.write_to_online_store("later", pd.DataFrame({"id": [1], "ts": [p.FRESH]} | {f: [value] for f in features}))

    def await_value(ref, want):
        deadline = time.monotonic() + 120
        while (answer := p.post(gateway, {"features": [ref], "entities": {"id": [1]}}))[0] == 404:
            check(time.monotonic() < deadline, ref, "did not appear:", answer)
            time.sleep(0.1)
        check(answer[0] == 200 and answer[1]["results"][1]["values"] == [want], ref, "got", answer, "but should have", want)

    apply("a", value=1.0)
    await_value("later:a", 1.0)
    apply("a", "b", value=2.0)
    for ref, want in [("later:b", 2.0), ("later:a", 2.0), ("later@v1:a", 2.0), ("later@v0:a", 1.0)]:
        await_value(ref, want)

    stats, entities = store.get_feature_view("stats"), [store.get_entity("id_int64")]
    stream = StreamFeatureView(name="stream", entities=entities, ttl=p.TTL, source=PushSource(name="push", batch_source=stats.batch_source),
                               schema=[Field(name="id", dtype=t.Int64), Field(name="rate", dtype=t.Float64)])

    @on_demand_feature_view(sources=[stats[["rate"]]], entities=entities, schema=[Field(name="twice", dtype=t.Float64)],
                            mode="python", write_to_online_store=True)
    def on_write(rows):
        return {"twice": [2 * rate for rate in rows["rate"]]}

    store.apply([stream, on_write])
    store.refresh_registry()
    store.write_to_online_store("stream", pd.DataFrame({"id": [1], "ts": [p.FRESH], "rate": [7.0]}))
    store.write_to_online_store("on_write", inputs={"id": [1], "ts": [p.FRESH], "rate": [4.0]})
    await_value("stream:rate", 7.0)
    await_value("on_write:twice", 8.0)


def main(rxvision, seed="1", rows="1000", only=None):
    random.seed(seed)
    with p.Servers() as servers:
        redis, postgres = servers.redis(), servers.postgres()
        versioned = {"enable_online_feature_view_versioning": True}

        def file(name):
            return {"path": f"{servers.folder}/{name}/registry.db"}

        for name, registry, online, settings in [
            ("redis", p.sql_registry(postgres) | versioned, p.redis_store(redis), {}),
            ("postgres", file("postgres-project") | versioned, p.postgres_store(postgres), {}),
            ("sqlite", file("sqlite-project"), {"type": "sqlite", "path": "online.db"}, {}),
            ("old-keys", file("old-keys-project"), p.redis_store(redis, db=1), {"entity_key_serialization_version": 2}),
        ]:
            if only not in [None, name]:
                continue
            counts.clear()
            folder = f"{servers.folder}/{name}-project"
            store, written = p.create(folder, registry, online, int(rows), seed, **settings)
            with p.Servers() as local:
                feast = local.feast(folder)
                gateway = local.start(
                    rxvision, "gateway", "--data-dir", local.folder, "--http-addr", "127.0.0.1:PORT", "--server", "127.0.0.1:1",
                    "--feature-store", folder, "--feature-server", f"http://127.0.0.1:{feast}", "--feature-timeout", "50s",
                    ready=lambda port: p.post(port, {"entities": {}})[0] == 400)
                compare(store, written, gateway, feast, forwards=name == "sqlite")
                use_feast_client(f"{local.folder}/client", store, gateway)
                if name in ["redis", "postgres"]:
                    change_registry(store, gateway)
            print(f"MEASURED {name}:", "; ".join(f"{what} {n}" for what, n in sorted(counts.items())), flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    finally:
        print(*mismatches.values(), sep="\n")
    sys.exit(1 if mismatches else 0)
