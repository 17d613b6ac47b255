"""Reads inputs and their labels: folders by class, tables, COCO and YOLO."""

import argparse
import collections
import collections.abc
import csv
import dataclasses
import functools
import hashlib
import itertools
import json
import math
import operator
import os
import re
import sys
import tempfile
from pathlib import Path, PurePosixPath

import pyarrow.parquet
import yaml
from PIL import Image

import layouts
from serving import OBJECT_TASKS, Failure, Refusal, file_digest

PHOTOS = ".jpg .jpeg .jfif .png .webp .tif .tiff .avif .heic .heif .gif .bmp".split()
TABLES = [".csv", ".tsv", ".jsonl", ".ndjson", ".parquet"]
PHOTO_COLUMNS = ["file", "file_name", "filename", "path", "image"]
EXIF_ORIENTATION = 0x112
COCO_KEYS = {"id", "image_id", "category_id", "bbox", "area", "iscrowd", "segmentation", "attributes"}
COCO_OBJECT_LIMIT = 100
SPLITS = ("train", "val", "test")


@dataclasses.dataclass(slots=True)
class Item:
    """An input. Its truth is a class, a list of COCO's annotations with the class in "name", or None."""

    key: str
    content: object  # a Failure, the start of a row as a string, or a photo's Path, which moves to file
    truth: object = None
    size: tuple = None  # width and height of the upright photo, if it has objects
    features: dict = None  # the values for each input that holds features
    file: str = None  # the photo or the table
    row: int = None  # in the table
    id: str = None  # changes with all that the model gets; None for a Failure

    def __post_init__(self):
        if isinstance(self.content, Path):  # which takes several times the memory
            self.file, self.content = str(self.content), None

    def open(self):
        """Returns the photo, or None if Pillow cannot read it."""
        try:
            return Image.open(self.file) if self.file else None
        except (OSError, ValueError, Image.DecompressionBombError):
            return None

    def upright_size(self):
        photo = self.open()
        if photo is None:
            return None
        with photo:
            return photo.size[::-1] if photo.getexif().get(EXIF_ORIENTATION) in (5, 6, 7, 8) else photo.size


def parser(description):
    """Returns a parser for the arguments that describe a model and its data."""
    p = argparse.ArgumentParser(description=description)
    p.add_argument("model")
    p.add_argument("data", type=Path)
    for name in ("annotations", "split", "label-column", "columns", "class-names"):
        p.add_argument("--" + name)
    p.add_argument("--scoring", type=int, default=1, help="0 scores as release 0.3.0 did")
    p.add_argument("--new-classes", choices=["accept"])
    return p


def some(names, limit=8):
    names = list(names)
    return ", ".join(map(repr, names[:limit])) + (f" and {len(names) - limit} more" if len(names) > limit else "")


class Files(collections.abc.Mapping):
    """The Path for each relative path. It holds only the latter and a digest, because there may be 500,000."""

    def __init__(self, root):
        self.root, self.digests = root, {}

    def __getitem__(self, key):
        if key not in self.digests:
            raise KeyError(key)
        return self.root / key

    def __iter__(self):
        return iter(self.digests)

    def __len__(self):
        return len(self.digests)

    def digest(self, path):
        """Returns the digest of any file."""
        return self.digests.get(path.removeprefix(f"{self.root}/")) or file_digest(path)


class Data:
    """The files of a folder, without the hidden ones, by their relative paths."""

    def __init__(self, settings):
        self.settings, self.files = settings, Files(settings.data)
        self.ignored = collections.Counter()  # what the scores leave out, by a plural noun
        self.labels = {}  # the model's name for each class; see rename_classes
        self._moved = {}  # the name in the labels, for each photo that was found by the end of that name
        self._walk(settings.data, "", set())

    @functools.cached_property
    def by_name(self):
        keys = collections.defaultdict(list)
        for key in self.files:
            keys[PurePosixPath(key).name].append(key)
        return keys

    @functools.cached_property
    def _temp(self):
        return tempfile.TemporaryDirectory()

    def _extract(self, photo):
        """Returns a temporary file with a photo from a table."""
        path = Path(self._temp.name, hashlib.sha256(photo).hexdigest())
        path.write_bytes(photo)
        return path

    def describe_ignored(self):
        return ", ".join(f"{count} {what}" for what, count in list((+self.ignored).items())[:20])

    def _walk(self, folder, prefix, parents):
        if folder.resolve() in parents:
            return
        for path in map(folder.joinpath, sorted(os.listdir(folder))):
            if path.name.startswith(".") or path.name == "__MACOSX":
                continue
            if path.is_dir():
                self._walk(path, f"{prefix}{path.name}/", parents | {folder.resolve()})
            elif path.is_file():
                self.files.digests[prefix + path.name] = file_digest(path)

    def digest(self):
        total = hashlib.sha256()
        for key in sorted(self.files):
            total.update(os.fsencode(key) + b"\0" + self.files.digests[key])
        return "sha256:" + total.hexdigest()

    def named(self, suffixes):
        return [key for key in self.files if PurePosixPath(key).suffix.lower() in suffixes]

    def file(self, key):
        key = os.path.normpath(key)
        if key not in self.files:
            raise Refusal(f"the data has no file {key!r}")
        return self.files[key]

    def photo(self, name, beside):
        """Returns the photo that the file beside names, or a Failure if there is none."""
        name = os.path.normpath(name.replace("\\", "/"))
        here, subset = PurePosixPath(beside).parent, PurePosixPath(beside).stem
        places = [here / name, name]
        if here.name == "annotations":  # CVAT repeats names between subsets
            places.append(here.parent / "images" / re.sub(r"^(person_keypoints|[a-z]+)_", "", subset) / name)
        for key in map(os.path.normpath, places):
            if key in self.files:
                return self.files[key]

        # Label Studio names the photos as its server stores them.
        for ending in layouts.endings(name) if layouts.is_outside(name) else [name]:
            found = [key for key in self.by_name.get(PurePosixPath(name).name, []) if f"/{key}".endswith("/" + ending)]
            if len(found) > 1 and str(here / "images" / ending) in found:
                found = [str(here / "images" / ending)]
            if len(found) > 1:
                raise Refusal(f"{beside} names the photo {name!r}, which may be {some(found)}: leave out the others")
            if not found:
                continue
            if ending != name and self._moved.setdefault(found[0], name) != name:
                raise Refusal(f"{beside} names {name!r} and {self._moved[found[0]]!r}, but the data has only "
                              f"{found[0]!r}: give the photos different names")
            return self.files[found[0]]
        return Failure("the data has no such file")

    def the_only(self, candidates):
        if self.settings.annotations:
            self.file(self.settings.annotations)
            return os.path.normpath(self.settings.annotations)
        if len(candidates) > 1:
            raise Refusal(f"the data has {some(candidates)}: choose one with --annotations")
        return candidates[0] if candidates else None

    def items(self, worker):
        """Returns the inputs for a worker's model. Their classes still have the names of the data."""
        if worker.task in OBJECT_TASKS:
            items = self._objects()
        elif worker.takes == "photos":
            items = self._photos(worker)
        else:
            items = self._rows(worker)
        if not items:
            layouts.refuse_tables(self.files, layouts.OTHER_TABLES)
            raise Refusal(f"the data has no inputs for a model that takes {worker.takes}")

        for item in items:
            item.id = item.file and self._identify(item)
        return items

    def _identify(self, item):
        digest = self.files.digest(item.file)
        if item.row is not None:
            if columns := layouts.partition(item.file):
                digest = hashlib.sha256(digest + repr(columns).encode()).digest()
            return f"{digest.hex()}{os.path.splitext(item.file)[1]}#{item.row:010}"
        if item.features:
            digest = hashlib.sha256(digest + repr(item.features).encode()).digest()
        return digest.hex()

    def _in_split(self, keys):
        """Returns the paths that --split chooses."""
        split = self.settings.split
        chosen = [key for key in keys if not split or layouts.in_split(key, split)]
        if keys and not chosen:
            raise Refusal(f"the data has nothing for the split {split!r}, only {some(keys)}")
        return chosen

    def _tables(self):
        """Returns the files of all tables. If all have names such as _labels.csv, those count too."""
        keys = self.named(TABLES)
        plain = [key for key in keys if not layouts.AUXILIARY.search(key)]
        return plain or [key for key in keys if "_temporary/" not in key]

    def the_table(self, candidates):
        """Returns a file of the only table, or None. --split chooses by name."""
        if any(key.endswith(".parquet") for key in candidates) and self.settings.scoring:
            layouts.refuse_tables(self.files, layouts.LOGGED_TABLES)
        name = layouts.table_of if self.settings.scoring else str
        return self.the_only(list({name(key): key for key in self._in_split(candidates)}.values()))

    def _shards(self, table):
        """Returns all files of the table to which a file belongs."""
        match = layouts.SHARD.search(table)
        if not self.settings.scoring or (self.settings.annotations and not match):
            return [table]
        shards = [key for key in self._tables() if layouts.table_of(key) == layouts.table_of(table)]
        shards = self._in_split(shards)
        if match and not layouts.partition(table) and len(shards) != int(match[1]):
            raise Refusal(f"{table} is one of {int(match[1])} files, but the data has {len(shards)}: "
                          "add the others, or rename it")
        return shards

    def _photos(self, worker):
        wanted = [self.settings.columns] if self.settings.columns else PHOTO_COLUMNS
        table = self.the_table([k for k in self._tables() if set(wanted) & set(read_table(self.files[k])[1])])
        if table is None:
            if worker.features:
                raise Refusal("the model takes features: add a table with the photos, their labels and those features")
            return self._class_folders(worker)

        rows, columns = self._table(table)
        column = next((name for name in wanted if name in columns), None)
        if column is None:
            raise Refusal(f"{table} has no column {some(wanted)}, only {some(columns)}: "
                          "name that of the photos with --columns")
        sources = feature_columns(worker, table, columns)
        items = []
        for file, number, row, label in rows:
            key, value = f"{file}:{number}", row.get(column)
            if isinstance(value, dict):  # as Hugging Face's datasets store it
                value = value.get("bytes") or value.get("path")
            if isinstance(value, str):
                key, value = value, self.photo(value, table)
            elif value and isinstance(value, bytes):
                value = self._extract(value)
            else:
                value = Failure(f"column {column!r} has no photo")
            features = {name: feature_values(row, names, datatype) for name, datatype, names in sources}
            items.append(Item(key, value, label, features=features or None))

        listed = {item.file for item in items}
        left_out = [key for key in self.named(PHOTOS) if str(self.files[key]) not in listed]
        if left_out and not self.settings.annotations and not self.settings.split:
            raise Refusal(f"{table} lists photos, but not {some(left_out, 3)}: to take only its photos, name it with "
                          "--annotations; to take the folders as classes, remove it")
        return items

    def _class_folders(self, worker):
        self._refuse_unused("label_column", "columns")
        prefix = self.settings.split + "/" if self.settings.split else ""
        skips_unlabeled = self.settings.scoring and not match_classes(["no_label"], worker.labels or [])
        items = []
        for key in self.named(PHOTOS):
            if not key.startswith(prefix):
                continue
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            if folder == "no_label" and skips_unlabeled:  # as CVAT calls it
                self.ignored["photos in no_label"] += 1
            else:
                items.append(Item(key, self.files[key], sys.intern(folder) if slash else None))
        if prefix and not items and self.named(PHOTOS):
            raise Refusal(f"the data has no photos in the folder {prefix!r}: correct --split")
        return items

    def _rows(self, worker):
        table = self.the_table(self._tables())
        if table is None:
            return []
        rows, columns = self._table(table)
        wanted = ["text"] if worker.takes == "texts" else [spec["name"] for spec in worker.inputs]
        if self.settings.columns:
            if len(wanted) > 1 or (worker.takes == "texts" and "," in self.settings.columns):
                raise Refusal(f"the model takes a column for each of {some(wanted)}: correct or omit --columns")
            wanted = self.settings.columns.split(",")
        if missing := [name for name in wanted if name not in columns]:
            raise Refusal(f"{table} has no column {some(missing)}, only {some(columns)}: see --columns")

        return [Item(f"{file}:{number}", ", ".join(str(row.get(name)) for name in wanted)[:200], label,
                     file=sys.intern(str(self.files[file])), row=number) for file, number, row, label in rows]

    def _table(self, table):
        """Returns an iterator over the file, the number, the values and the class of each row, and the columns."""
        shards = self._shards(table)
        print("reading", some(shards))
        columns = read_table(self.files[table])[1] + list(layouts.partition(table))
        column = self.settings.label_column or "label"
        if self.settings.label_column and column not in columns:
            raise Refusal(f"{table} has no column {column!r}, only {some(columns)}")

        def rows():
            for file in shards:
                shared = layouts.partition(file)
                for number, own in enumerate(read_table(self.files[file])[0]):
                    row = shared | own
                    yield file, number, row, class_name(row.get(column))

        return rows(), columns

    def _refuse_unused(self, *names):
        for name in names:
            if getattr(self.settings, name):
                raise Refusal(f"--{name.replace('_', '-')} does not apply to this kind of data")

    def _objects(self):
        self._refuse_unused("label_column", "columns")
        documents = {}
        for key in [self.the_only([])] if self.settings.annotations else self.named([".json", ".yaml", ".yml"]):
            document = self._class_list(key) if key.endswith(".txt") else read_document(self.files[key])
            is_coco = isinstance(document, dict) and {"images", "annotations", "categories"} <= document.keys()
            is_yolo = isinstance(document, dict) and "names" in document
            if is_coco or is_yolo:
                documents[key] = (self._coco if is_coco else self._yolo, document)
        if not documents and any("/labels/" in f"/{key}" for key in self.files):
            documents = {key: (self._yolo, self._class_list(key)) for key in self.by_name.get("classes.txt", [])}

        keys = [key for key in documents if not layouts.is_coco_extra(key, documents)]
        has_splits = any(self.settings.split in document for _, document in documents.values())
        key = self.the_only(self._in_split(keys) if len(keys) > 1 and not has_splits else keys)
        if key is None:
            return [Item(key, self.files[key]) for key in self.named(PHOTOS)]
        if key not in documents:
            layouts.refuse_labels({key: self.files[key]})
            raise Refusal(f"{key} has neither COCO's images, annotations and categories, nor YOLO's names")
        print("reading", key)
        read, document = documents[key]
        try:
            return read(key, document)
        except (KeyError, TypeError) as error:
            raise Refusal(f"{key} is incomplete: {type(error).__name__}: {error}") from None

    def _class_list(self, key):
        """Returns YOLO's document for a classes.txt. Label Studio's notes have the numbers, which may have gaps."""
        names = [line.strip() for line in self.files[key].read_text("utf-8-sig").rstrip().splitlines()]
        notes = self.files.get(str(PurePosixPath(key).with_name("notes.json")))
        try:
            numbered = {c["id"]: c["name"] for c in read_document(notes)["categories"]} if notes else {}
        except (KeyError, TypeError):  # the notes of another tool
            numbered = {}
        return {"names": numbered if list(numbered.values()) == names else names}

    def _coco(self, source, document):
        self._in_split([source])
        names = {str(c["id"]): str(c["name"]) for c in document["categories"]}
        items = {}
        for image in document["images"]:
            item = Item(image["file_name"], self.photo(image["file_name"], source), [])
            if items.setdefault(str(image["id"]), item) is not item:
                raise Refusal(f"{source} has two images with the ID {image['id']!r}")
            stated = (image.get("width"), image.get("height"))
            item.size = item.upright_size() or (stated if all(stated) else None)
            if all(stated) and item.size != stated:
                raise Refusal(f"{source} gives {item.key} the size {stated}, but upright it has {item.size}: "
                              "the labels must be for the photo as it is shown, after its EXIF rotation")

        for a in document["annotations"]:
            image, category = str(a["image_id"]), str(a["category_id"])
            if image not in items or category not in names:
                raise Refusal(f"{source} has an annotation of image {image} and category {category}, "
                              "but lacks one of them")
            self.ignored.update(f"values of the attribute {name!r:.30}" for name in unknown_attributes(a))
            items[image].truth.append({
                "name": names[category], "bbox": [float(v) for v in a["bbox"]], "iscrowd": int(a.get("iscrowd", 0)),
                "segmentation": a.get("segmentation") or None,
            })
        return list(items.values())

    def _yolo(self, source, document):
        names = document["names"]
        names = {int(i): str(name) for i, name in (names.items() if isinstance(names, dict) else enumerate(names))}

        items, has_labels = [], False
        for key in dict.fromkeys(self._yolo_split(source, document)):
            item = Item(key, self.files.get(key) or Failure("the data has no such file"), [])
            item.size = item.upright_size()
            labels = str(PurePosixPath("/labels/".join(f"/{key}".rsplit("/images/", 1))[1:]).with_suffix(".txt"))
            if labels in self.files:  # a photo without objects needs no file
                has_labels = True
                lines = self.files[labels].read_text("utf-8-sig").splitlines()
                has_points = "kpt_shape" in document
                item.truth = [yolo_object(labels, line, names, item.size, has_points) for line in lines if line.strip()]
            items.append(item)
        if not has_labels:
            layouts.refuse_labels(self.files)
            raise Refusal(f'no photo of {source} has labels: put them in a folder "labels" beside "images"')
        return items

    def _yolo_split(self, source, document):
        """Returns the photos of the chosen split. Label Studio and supervision list no splits."""
        split = self.settings.split or "val"
        if parts := document.get(split):
            root = str(document.get("path") or "")
            parts = parts if isinstance(parts, list) else [parts]
            return [key for part in parts for key in self._yolo_photos(source, root, part)]
        if others := [name for name in document if str(name).lower().startswith(SPLITS) and document[name]]:
            raise Refusal(f"{source} has no split {split!r}, only {some(others)}: choose one with --split")

        here = PurePosixPath(source).parent
        if here.name == "labels":
            here = here.parent
        keys = [key for key in self.named(PHOTOS) if here in PurePosixPath(key).parents and "/images/" in f"/{key}"]
        keys = self._in_split(keys)
        folders = sorted({os.path.dirname(key) for key in keys})
        if len(folders) > 1 and not self.settings.split:
            raise Refusal(f"{source} names no split, and the photos are in {some(folders)}: choose one with --split")
        return keys

    def _listed_photo(self, name, source):
        """Returns the path for a line in a list of photos. CVAT starts it with data/, which is no folder."""
        key = os.path.normpath(PurePosixPath(source).parent / name)
        if key in self.files:
            return key
        photo = self.photo(name.removeprefix("data/"), source)
        return key if isinstance(photo, Failure) else str(photo.relative_to(self.files.root))

    def _yolo_photos(self, source, root, part):
        """Returns the photos of a folder or a list. Paths in the YAML file are often those of another machine."""
        here = PurePosixPath(source).parent
        endings = layouts.endings(part) if layouts.is_outside(part) else []
        for place in (here / root / part, here / part, *(here / ending for ending in endings)):
            place = os.path.normpath(place)
            if place in self.files:
                names = [line.strip() for line in self.files[place].read_text().splitlines() if line.strip()]
                return [self._listed_photo(name, place) for name in names]
            if keys := [key for key in self.named(PHOTOS) if key.startswith(place + "/")]:
                return keys
        raise Refusal(f"{source} names {part!r}, which has no photos in the data: use a path relative to {source}")


def unknown_attributes(annotation):
    """Returns the names of what a COCO annotation sets, and no score considers, such as CVAT's rotation."""
    values = {name: value for name, value in annotation.items() if name not in COCO_KEYS}
    if isinstance(annotation.get("attributes"), dict):
        values.update(annotation["attributes"])
    return [name for name, value in values.items() if value]


def feature_values(row, columns, datatype):
    """Returns the values for an input with features. Those that are missing or not finite are None."""
    values = [typed(row.get(name), datatype) for name in columns]
    if isinstance(values[0], list):
        values = values[0]
    return [None if isinstance(v, float) and not math.isfinite(v) else v for v in values]


def feature_columns(worker, table, columns):
    """Returns the name, the datatype and the columns of each input with features.

    Feast's point-in-time join calls a column VIEW__FEATURE, or by default FEATURE.
    """
    def full(name):
        return name.replace(":", "__")

    def short(name):
        return full(name).split("__", 1)[-1]

    every = {full(name) for names in worker.features.values() for name in names}
    shorts = collections.Counter(map(short, every))

    def column(name):
        candidates = [name, full(name)] + ([short(name)] if shorts[short(name)] == 1 else [])
        if found := [c for c in candidates if c in columns]:
            return found[0]
        raise Refusal(f"{table} has no column for the model's feature {full(name)!r}, only {some(columns)}")

    return [(spec["name"], spec["datatype"], list(map(column, worker.features[spec["name"]])))
            for spec in worker.inputs if spec["name"] in worker.features]


def yolo_object(file, line, names, size, has_keypoints):
    """Converts a line with a class and a box or a polygon, in fractions of the photo, to an annotation in pixels."""
    width, height = size or (1, 1)  # a photo that fails misses its objects at any size
    try:
        number, *values = map(float, line.split())
    except ValueError:
        number, values = None, []
    if has_keypoints:
        values = values[:4]
    is_valid = len(values) >= 4 and len(values) % 2 == 0 and all(-0.01 <= v <= 1.01 for v in values)
    if number not in names or not is_valid:
        raise Refusal(f"{file}: expected one of {len(names)} classes and a box or polygon from 0 to 1, "
                      f"got {line!r:.80}")

    xs, ys = [v * width for v in values[::2]], [v * height for v in values[1::2]]
    if len(values) == 4:
        box, polygons = [xs[0] - xs[1] / 2, ys[0] - ys[1] / 2, xs[1], ys[1]], None
    else:
        box = [min(xs), min(ys), max(xs) - min(xs), max(ys) - min(ys)]
        polygons = [[v for point in zip(xs, ys) for v in point]]
    return {"name": names[number], "bbox": box, "iscrowd": 0, "segmentation": polygons}


def read_document(path):
    try:
        with path.open("rb") as file:
            return json.load(file) if path.suffix.lower() == ".json" else yaml.safe_load(file)
    except (ValueError, yaml.YAMLError) as error:
        raise Refusal(f"cannot read {path.name}: {error}") from None


def read_table(path):
    """Returns an iterator over the rows of a table as dictionaries, and the names of its columns."""
    rows = columns_and_rows(path)
    return rows, next(rows)


def columns_and_rows(path):
    suffix = path.suffix.lower()
    try:
        if suffix == ".parquet":
            with pyarrow.parquet.ParquetFile(path, pre_buffer=False, buffer_size=1 << 20) as table:
                yield table.schema_arrow.names
                yield from with_class_names(table)
            return
        with path.open(encoding="utf-8-sig", newline="") as file:
            if suffix in (".csv", ".tsv"):  # as texts, so that the class 007 stays what it is
                csv.field_size_limit(1 << 30)
                reader = csv.DictReader(file, delimiter="," if suffix == ".csv" else "\t")
                yield list(reader.fieldnames or [])
                yield from reader
            else:
                yield list(dict.fromkeys(name for line in file if line.strip() for name in dict(json.loads(line))))
                file.seek(0)
                yield from (dict(json.loads(line)) for line in file if line.strip())
    except (ValueError, TypeError, OSError, csv.Error) as error:
        raise Refusal(f"cannot read the table {path.name}: {error}") from None


def with_class_names(table):
    """Yields the rows of a Parquet file. Hugging Face's datasets store a class as its position in a list of names."""
    info = json.loads((table.schema_arrow.metadata or {}).get(b"huggingface", "{}")).get("info", {})
    classes = {column: dict(enumerate(feature["names"])) for column, feature in info.get("features", {}).items()
               if isinstance(feature, dict) and feature.get("_type") == "ClassLabel"}
    for batch in table.iter_batches(64):
        for row in batch.to_pylist():
            yield row | {column: names.get(row[column]) for column, names in classes.items()}


def class_name(value):
    if isinstance(value, list):
        if len(value) > 1:
            raise Refusal(f"a row has several labels, {some(value)}, but accuracy expects one: keep one for each row")
        value = value[0] if value else None
    if isinstance(value, float) and (math.isnan(value) or value.is_integer()):  # pandas writes integers with a gap so
        value = None if math.isnan(value) else int(value)
    return None if value is None or value == "" else sys.intern(str(value))


def typed(value, datatype):
    """Converts a text from a CSV file to the number that an input takes. The worker refuses what stays a text."""
    if not isinstance(value, str) or datatype == "BYTES":
        return value
    try:
        return int(value)
    except ValueError:
        try:
            return float(value)
        except ValueError:
            return {"true": True, "false": False, "": None}.get(value.lower(), value)


def class_names(items):
    names = set()
    for item in items:
        if item.truth is not None:
            names.update([item.truth] if isinstance(item.truth, str) else (a["name"] for a in item.truth))
    return sorted(names)


def match_classes(names, labels):
    """Returns the model's label for each of the data's names that has exactly one.

    A folder cannot be called "T-shirt/top", so case and separators may differ. "tench" matches "tench, Tinca tinca".
    """
    def plain(name):
        return re.sub(r"[\s_/:-]+", " ", name.casefold()).strip()

    whole, synonyms = collections.defaultdict(set), collections.defaultdict(set)
    for label in labels:
        whole[plain(label)].add(label)
        for synonym in label.split(","):
            synonyms[plain(synonym)].add(label)
    matches = {}
    for name in names:
        found = {name} if name in labels else whole.get(plain(name)) or synonyms.get(plain(name), ())
        if len(found) == 1:
            matches[name] = next(iter(found))
    return matches


def rename_classes(data, items, worker):
    """Gives the items' classes the names that the model has for them. Raises Refusal if they cannot be scored."""
    if unlabeled := [item.key for item in items if item.truth is None]:
        layouts.refuse_labels(data.files)
        raise Refusal(f"{len(unlabeled)} of {len(items)} inputs have no label, such as {some(unlabeled, 3)}: "
                      "see `rxvision model evaluate --help` for the forms of data")
    names = class_names(items)
    if not names:
        raise Refusal("the labels have no objects")
    given = {}
    if data.settings.class_names:
        given = read_document(data.file(data.settings.class_names))
        if not isinstance(given, dict):
            raise Refusal('--class-names: expected an object such as {"n01440764": "tench"}')
    renamed = {name: str(given.get(name, name)) for name in names}
    data.labels = {name: name for name in renamed.values()}

    if worker.task == "zero-shot":
        worker.candidates = sorted(set(renamed.values()))
    elif worker.labels:
        matches = match_classes(renamed.values(), worker.labels)
        unknown = sorted(set(renamed.values()) - set(matches))
        if unknown and matches and data.settings.new_classes:
            print(f"warning: this version has no class {some(unknown)}, so it misses all of their examples")
        elif unknown and all(name.lower().startswith(SPLITS) for name in names):
            raise Refusal(f"the model has no class {some(unknown)}: if those are splits, choose one with --split")
        elif unknown:
            raise Refusal(f"the model has no class {some(unknown)}; it has {some(worker.labels)}. "
                          "Classes are matched by name, never by position: rename them, or map them with --class-names")
        data.labels.update(matches)
        renamed = {name: data.labels[new] for name, new in renamed.items()}
    if changed := [f"{name} = {new}" for name, new in renamed.items() if name != new]:
        print("classes that have another name in the model:", some(changed))

    for item in items:
        if isinstance(item.truth, str):
            item.truth = renamed[item.truth]
        else:
            item.truth = [{**a, "name": renamed[a["name"]]} for a in item.truth]

    worker.object_limit = COCO_OBJECT_LIMIT
    if data.settings.scoring and worker.task in OBJECT_TASKS:
        worker.object_limit = check_objects(data, items)
    elif data.settings.scoring and worker.takes == "photos" and not worker.features:
        check_single_labels(data, items)


def check_objects(data, items):
    """Removes repeated labels, and notes what is ignored. Returns the limit of objects for mAP."""
    for item in items:
        different = list({repr(a): a for a in item.truth}.values())
        data.ignored["objects that are marked as crowds"] += sum(bool(a["iscrowd"]) for a in different)
        data.ignored["repeated labels"] += len(item.truth) - len(different)
        item.truth = different

    boxes = [a["bbox"] for item in items for a in item.truth if not a["iscrowd"]]
    if not boxes:
        raise Refusal("there is nothing to score, because all labeled objects are marked as crowds: set iscrowd to 0")
    if all(max(box[2:], default=0) <= 1 for box in boxes):
        raise Refusal("there is nothing to score, because no labeled box is larger than a pixel: "
                      "COCO's boxes are in pixels, not fractions, and the photos must be readable")

    most = max(len(item.truth) for item in items)
    return COCO_OBJECT_LIMIT if most <= COCO_OBJECT_LIMIT else 2 * most  # wrong answers take places too


def check_single_labels(data, items):
    """Removes repeated rows. Raises Refusal for a photo with several labels: the same name and content."""
    repeated = set()
    by_id = operator.attrgetter("id")
    for _, equal in itertools.groupby(sorted(filter(by_id, items), key=by_id), by_id):
        firsts = {}
        for item in equal:
            first = firsts.setdefault(os.path.basename(item.file), item)
            if first.truth != item.truth:
                raise Refusal(f"{item.key} has several labels, {first.truth!r} and {item.truth!r}, "
                              "but accuracy expects one: keep one for each photo")
            if first is not item and first.key == item.key:
                repeated.add(id(item))

    data.ignored["repeated labels"] += len(repeated)
    items[:] = [item for item in items if id(item) not in repeated]
