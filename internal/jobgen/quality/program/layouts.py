"""Recognizes the layout of a data set by the paths of its files."""

import re
import urllib.parse

from serving import Refusal

# internal/inference/batch has the same lists. In the first, only a log tells the current Parquet files from the others.
LOGGED_TABLES = {
    "Delta Lake": r"/_delta_log/",
    "Apache Iceberg": r"/metadata/[^/]+\.metadata\.json(\.gz)?$",
    "Apache Hudi": r"-\d+_\d+-\d+-\d+_\d{14,17}\.parquet$",
    "Apache Paimon": r"/snapshot/snapshot-\d+$",
    "DuckLake": r"/ducklake-[0-9a-f-]{36}(-delete)?\.parquet$",
    "Spark Structured Streaming": r"/_spark_metadata/",
}
OTHER_TABLES = {"Lance": r"\.lance$", "Arrow (save_to_disk)": r"\.arrow$", "WebDataset": r"\.tar$"}

AUXILIARY = re.compile(r"(^|/)_[^/=]*(/|$)")  # what Spark and pandas skip, such as _temporary
SHARD = re.compile(r"-\d{5}-of-(\d{5})(?:-[0-9a-f]+)?(?=\.\w+$)")  # as in test-00000-of-00002.parquet
PARTITIONS = re.compile(r"(^|/)([^/=]+=[^/]*/)+[^/]+(?=\.\w+$)")
PART = re.compile(r"(^|/)(part[-.]\d[^/]*|data_\d+|\d{4,}|[0-9a-f]{32}-\d+)(?=\.\w+$)")  # Spark, DuckDB, pyarrow

# test_writers.py runs these commands.
CONVERSIONS = {
    "Pascal VOC": """python -c "import supervision as s; s.DetectionDataset.from_pascal_voc('PHOTOS', 'LABELS')"""
                  '''.as_coco('NEW', 'NEW/coco.json')"''',
    "labelme": """python -c "import supervision as s; s.DetectionDataset.from_labelme('PHOTOS', 'LABELS')"""
               '''.as_coco('NEW', 'NEW/coco.json')"''',
    "Darknet": "datum convert -i DATA -if yolo -f coco_instances -o NEW -- --save-media --reindex 1",
    "CVAT's Pascal VOC": "datum convert -i DATA -if voc -f coco_instances -o NEW -- --save-media --reindex 1",
}


def refuse_tables(keys, formats):
    for name, pattern in formats.items():
        if key := next((key for key in keys if re.search(pattern, "/" + key)), None):
            raise Refusal(f"the data has the format {name}, as {key!r} shows: export its rows to plain Parquet files")


def refuse_labels(files):
    """Raises Refusal if the files have labels in a known format that we do not read."""
    for key, path in files.items():
        if name := label_format(path):
            if name == "Pascal VOC" and any(other.endswith("labelmap.txt") for other in files):
                name = "CVAT's Pascal VOC"  # which counts pixels from 0
            package = "datumaro[cli]" if CONVERSIONS[name].startswith("datum") else "supervision"
            raise Refusal(f"the labels have the format {name}, as {key!r} shows: export them as COCO, "
                          f"or install {package} and convert the boxes: {CONVERSIONS[name]}")


def label_format(path):
    if path.suffix == ".names" or path.name == "_darknet.labels":
        return "Darknet"
    if path.suffix.lower() not in (".xml", ".json"):
        return None

    with path.open("rb") as file:
        start = file.read(1 << 16)
    if b"<bndbox>" in start:
        return "Pascal VOC"
    return "labelme" if b'"shapes"' in start and b'"points"' in start else None


def table_of(key):
    """Returns a name that all files of one table have in common."""
    return PART.sub(r"\1*", SHARD.sub("-*", PARTITIONS.sub(r"\1*", key)))


def partition(key):
    """Returns the columns that a table has from folders such as year=2026, as in Hive."""
    columns = {}
    for folder in key.split("/")[:-1]:
        name, equals, value = map(urllib.parse.unquote, folder.partition("="))
        if equals:
            columns[name] = None if value == "__HIVE_DEFAULT_PARTITION__" else value
    return columns


def in_split(key, split):
    """Reports whether a path names a split, as in test/a.csv, split=test/a.csv or instances_test.json."""
    parts = SHARD.sub("", key).rsplit(".", 1)[0].split("/")
    return bool({split, "split=" + split, "instances_" + split} & set(parts))


def is_coco_extra(key, keys):
    """Reports whether a COCO file is for another task, and lies beside the file with the objects."""
    objects = re.sub(r"(captions|image_info|labels|panoptic|person_keypoints|stuff)(?=_[^/]+$)", "instances", key)
    return objects != key and objects in keys


def endings(path):
    """Returns what remains of a path without its first folders, longest first."""
    parts = path.replace("\\", "/").strip("/").split("/")
    return ["/".join(parts[i:]) for i in range(len(parts))]


def is_outside(path):
    return bool(re.match(r"/|\.\./|\w+:[/\\]", path))
