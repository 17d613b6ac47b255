"""Compares the features in recorded requests with Feast's point-in-time join, which is what training sees.

It prints the differences by feature, and writes them to skew/PROJECT.json beside the records. Gateways publish that
file as metrics. See docs/models/serve-with-features.md.
"""

import argparse
import base64
import collections
import datetime
import decimal
import json
import math
import random
import sys
import traceback
import urllib.parse
import uuid

import numpy as np
import pandas as pd
import pyarrow.fs
from feast import FeatureStore
from feast.errors import FeatureServiceNotFoundException

MAX_ROWS = 100_000  # per service; beyond that, a random sample is compared
ROW = "rxvision_row"
KINDS = ("missing_online", "missing_offline", "other_value")


def open_bucket(url):
    """Returns the file system and the directory of a gateway's --record-to."""
    parts = urllib.parse.urlsplit(url)
    query = dict(urllib.parse.parse_qsl(parts.query))
    path = f"{parts.netloc}{parts.path}/{query.get('prefix', '')}".replace("//", "/").rstrip("/")
    if parts.scheme == "s3":
        return pyarrow.fs.S3FileSystem(region=query.get("region"), endpoint_override=query.get("endpoint")), path
    if parts.scheme == "gs":
        return pyarrow.fs.GcsFileSystem(), path
    if parts.scheme == "file":
        return pyarrow.fs.LocalFileSystem(), path
    sys.exit("--records: expected file:///DIR, s3://BUCKET or gs://BUCKET")


def read_records(fs, root, start, end):
    """Yields the "features" of the requests that were written since start."""
    for day in pd.date_range(start.date(), end.date()):
        for file in fs.get_file_info(pyarrow.fs.FileSelector(f"{root}/{day:%Y/%m/%d}", allow_not_found=True)):
            if file.extension != "jsonl" or f"{day:%Y%m%d}{file.base_name}" < f"{start:%Y%m%d%H%M%S}":
                continue
            with fs.open_input_stream(file.path) as stream:
                lines = stream.read().splitlines()
            for line in lines:
                if b'"features":{' in line and (features := json.loads(line).get("features")):
                    yield features


def sample_rows(records, project):
    """Returns the time, the keys and the values of each row, by service."""
    rows, seen = collections.defaultdict(list), collections.Counter()
    for record in records:
        if record["project"] != project:
            continue
        kept = rows[record["service"]]
        for i in range(len(next(iter(record["values"].values())))):
            keys, values = ({name: column[i] for name, column in record[part].items()}
                            for part in ("entities", "values"))
            seen[record["service"]] += 1
            if len(kept) < MAX_ROWS:
                kept.append((record["time"], keys, values))
            elif (at := random.randrange(seen[record["service"]])) < MAX_ROWS:
                kept[at] = (record["time"], keys, values)
    return rows


def comparable(value, dtype):
    """Converts a recorded or joined value of a Feast type to one form, in which NaN is None."""
    if isinstance(value, (list, tuple, set, np.ndarray)):
        items = [comparable(item, dtype) for item in value]
        return sorted(items, key=repr) if dtype.startswith("Set") else items
    if value is None or pd.isna(value):
        return None
    if "Float" in dtype:  # the source may be wider than the schema; JSON spells infinity as a string
        value = float(np.float32(float(value))) if "Float32" in dtype else float(value)
        return None if math.isnan(value) else value
    if isinstance(value, datetime.datetime):
        return math.floor(pd.Timestamp(value).timestamp())
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if "Decimal" in dtype:
        return decimal.Decimal(str(value))
    if "Json" in dtype and isinstance(value, str):
        return json.loads(value)
    return str(value) if isinstance(value, uuid.UUID) else value


def entity_frame(store, service, rows):
    """Returns the rows' keys and times, with the types that the sources have."""
    views = {view.name: view for view in store.list_all_feature_views()}
    types = {}
    for projection in service.feature_view_projections:
        for key in getattr(views[projection.name], "entity_columns", []):
            types[projection.join_key_map.get(key.name, key.name)] = str(key.dtype)
    # The service may have gained a view with another key since a row was recorded. The join needs a value for that key,
    # but the row has none of the view's features to compare.
    blanks = {name: "" if kind in ("String", "Bytes") else 0 for name, kind in types.items() if name != "__dummy_id"}
    frame = pd.DataFrame([blanks | keys for _, keys, _ in rows])
    for name in frame.columns:
        if types.get(name) == "Bytes":
            frame[name] = frame[name].map(base64.b64decode)
        elif types.get(name) == "UnixTimestamp":
            frame[name] = pd.to_datetime(frame[name], unit="s", utc=True)
    times = pd.to_datetime([time for time, _, _ in rows], utc=True, format="ISO8601").floor("us")
    return frame.assign(**{ROW: range(len(rows)), "event_timestamp": times})


def compare(store, service, rows, counts, examples):
    """Adds the outcome of each recorded value to counts, by feature."""
    joined = store.get_historical_features(entity_frame(store, service, rows), service, full_feature_names=True)
    training = {row[ROW]: row for row in joined.to_arrow().to_pylist()}
    for projection in service.feature_view_projections:
        for feature in projection.features:
            name = f"{projection.name_to_use()}:{feature.name}"
            column = name.replace(":", "__")
            for i, (time, keys, values) in enumerate(rows):
                if column not in values:
                    continue
                online = comparable(values[column], str(feature.dtype))
                offline = comparable(training.get(i, {}).get(column), str(feature.dtype))
                counts[name]["compared"] += 1
                if online == offline:
                    continue
                counts[name]["different"] += 1
                counts[name][KINDS[0 if online is None else 1 if offline is None else 2]] += 1
                if counts[name]["different"] <= examples:
                    print(f"{name} of {keys} at {time}: served {online!r}, training sees {offline!r}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repo", default=".", help="directory of feature_store.yaml")
    parser.add_argument("--records", required=True, help="the gateways' --record-to")
    parser.add_argument("--hours", type=float, default=24, help="age of the oldest records to compare (default: 24)")
    parser.add_argument("--examples", type=int, default=0,
                        help="differences to print for each feature, with keys and values")
    args = parser.parse_args()

    store = FeatureStore(args.repo)
    fs, root = open_bucket(args.records)
    if fs.get_file_info(root).type == pyarrow.fs.FileType.NotFound and fs.type_name == "local":
        sys.exit(f"--records: {root} does not exist")
    now = datetime.datetime.now(datetime.timezone.utc)
    records = read_records(fs, root, now - datetime.timedelta(hours=args.hours), now)
    counts = collections.defaultdict(collections.Counter)
    failed = []
    for name, rows in sorted(sample_rows(records, store.project).items()):
        print(f"Joining {len(rows)} rows of service {name}.", flush=True)
        try:
            compare(store, store.get_feature_service(name), rows, counts, args.examples)
        except FeatureServiceNotFoundException:
            print(f"Skipped service {name}, which no longer exists.")
        except Exception:  # the other services are still worth a report
            traceback.print_exc()
            failed.append(name)

    features = {name: {kind: counts[name][kind] for kind in ("compared", "different", *KINDS)}
                for name in sorted(counts)}
    if features:
        print(pd.DataFrame.from_dict(features, orient="index").to_string())
    elif failed:
        sys.exit("No service could be compared.")
    else:
        print(f"No request of the last {args.hours:g} hours has features of project {store.project}.")
    if fs.type_name == "local":
        fs.create_dir(f"{root}/skew")
    with fs.open_output_stream(f"{root}/skew/{store.project}.json") as report:
        report.write(json.dumps({"project": store.project, "time": now.isoformat(), "features": features}).encode())
    if failed:
        sys.exit(f"These services could not be compared: {', '.join(failed)}")


if __name__ == "__main__":
    main()
