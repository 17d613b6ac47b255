"""Writes the other files in this directory with the real Feast: out/tools/feast/bin/python generate.py.

registry.db is a file registry. redis.json has the hashes in Redis, in base64. postgres.sql.gz is a dump of an SQL
registry and an online store. answers.json has the answers of Feast's server to a request for each view, from Redis.
"""
import base64
import gzip
import json
import os
import shutil
import subprocess

import project as p

import redis

ROWS = 4  # rows 0 and 1 have values, row 2 has nulls, and row 3 has expired
here = os.path.dirname(os.path.abspath(__file__))

with p.Servers() as servers:
    port = servers.redis()
    folder = f"{servers.folder}/in-redis"
    store, _ = p.create(folder, {"path": f"{folder}/registry.db"}, p.redis_store(port), ROWS, seed=1)
    shutil.copy(f"{folder}/registry.db", here)
    client = redis.Redis(port=port)

    def encode(b):
        return base64.b64encode(b).decode()

    with open(f"{here}/redis.json", "w") as f:
        hashes = [[encode(key)] + [encode(b) for item in sorted(client.hgetall(key).items()) for b in item]
                  for key in sorted(client.keys())]
        f.write("[\n" + ",\n".join(map(json.dumps, hashes)) + "\n]\n")

    feast = servers.feast(folder)
    ids = {"id": list(range(ROWS + 1))}
    requests = {name: {"features": [f"{name}:{f.name}" for f in store.get_feature_view(name).features], "entities": ids}
                for name in [*p.TYPED, "written", "stats"]}
    requests["fees"] = {"features": ["fees:fee"], "entities": ids | {"amount": [2.0] * (ROWS + 1)}}
    with open(f"{here}/answers.json", "w") as f:
        lines = [f'"{name}": ' + json.dumps(p.post(feast, request)[1]) for name, request in requests.items()]
        f.write("{\n" + ",\n".join(lines) + "\n}\n")

    port = servers.postgres()
    p.create(f"{servers.folder}/in-postgres", p.sql_registry(port), p.postgres_store(port), ROWS, seed=1)
    dump = subprocess.check_output([f"{servers.bin}/pg_dump", "-h", "127.0.0.1", "-p", str(port), "-U", "postgres",
                                    "--inserts", "--no-owner", "--exclude-table=feature_view_version_history"])
    with open(f"{here}/postgres.sql.gz", "wb") as f:
        f.write(gzip.compress(b"".join(row for row in dump.splitlines(True) if not row.startswith(b"\\")), mtime=0))
