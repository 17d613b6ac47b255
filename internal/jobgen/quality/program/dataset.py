"""Reads inputs and their labels: folders by class, tables, COCO and YOLO."""

import argparse
import collections
import csv
import dataclasses
import hashlib
import io
import json
import math
import os
import re
from pathlib import Path, PurePosixPath

import pyarrow.parquet
import yaml
from PIL import Image

from serving import OBJECT_TASKS, Failure, Refusal

PHOTOS = ".jpg .jpeg .jfif .png .webp .tif .tiff .avif .heic .heif .gif .bmp".split()
TABLES = [".csv", ".tsv", ".jsonl", ".ndjson", ".parquet"]
PHOTO_COLUMNS = ["file", "file_name", "filename", "path", "image"]
EXIF_ORIENTATION = 0x112


@dataclasses.dataclass
class Item:
    """An input. Its truth is a class, a list of COCO's annotations with the class in "name", or None."""

    key: str
    content: object  # a Path, a Failure, or what the model takes
    truth: object = None
    size: tuple = None  # width and height of the upright photo, if it has objects
    features: dict = None  # the values for each input that holds features

    def read(self):
        if isinstance(self.content, Failure):
            raise Failure(*self.content.args)
        return self.content.read_bytes() if isinstance(self.content, Path) else self.content

    def open(self):
        """Returns the photo, or None if Pillow cannot read it."""
        try:
            return Image.open(self.content if isinstance(self.content, Path) else io.BytesIO(self.read()))
        except (OSError, ValueError, Failure, Image.DecompressionBombError):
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
    return p


def some(names, limit=8):
    names = list(names)
    return ", ".join(map(repr, names[:limit])) + (f" and {len(names) - limit} more" if len(names) > limit else "")


class Data:
    """The files of a folder, without the hidden ones, by their relative paths."""

    def __init__(self, settings):
        self.settings, self.files = settings, {}
        self._walk(settings.data, "", set())
        self.by_name = collections.defaultdict(list)
        for key in self.files:
            self.by_name[PurePosixPath(key).name].append(key)

    def _walk(self, folder, prefix, parents):
        if folder.resolve() in parents:
            return
        for path in sorted(folder.iterdir()):
            if path.name.startswith(".") or path.name == "__MACOSX":
                continue
            if path.is_dir():
                self._walk(path, f"{prefix}{path.name}/", parents | {folder.resolve()})
            elif path.is_file():
                self.files[prefix + path.name] = path

    def digest(self):
        total = hashlib.sha256()
        for key, path in sorted(self.files.items()):
            with path.open("rb") as file:
                total.update(os.fsencode(key) + b"\0" + hashlib.file_digest(file, "sha256").digest())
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
        for key in (os.path.normpath(PurePosixPath(beside).parent / name), name):
            if key in self.files:
                return self.files[key]
        found = [key for key in self.by_name.get(PurePosixPath(name).name, []) if key.endswith("/" + name)]
        if len(found) > 1:
            raise Refusal(f"{beside} names the photo {name!r}, which may be {some(found)}: leave out the others")
        return self.files[found[0]] if found else Failure("the data has no such file")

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
            raise Refusal(f"the data has no inputs for a model that takes {worker.takes}")
        return items

    def _photos(self, worker):
        wanted = [self.settings.columns] if self.settings.columns else PHOTO_COLUMNS
        table = self.the_only([key for key in self.named(TABLES) if set(wanted) & set(read_table(self.files[key])[1])])
        if table is None:
            if worker.features:
                raise Refusal("the model takes features: add a table with the photos, their labels and those features")
            self._refuse_unused("label_column", "columns", "split")
            keys = self.named(PHOTOS)
            return [Item(key, self.files[key], key.split("/")[0] if "/" in key else None) for key in keys]

        rows, columns = self._table(table)
        column = next((name for name in wanted if name in columns), None)
        if column is None:
            raise Refusal(f"{table} has no column {some(wanted)}, only {some(columns)}: "
                          "name that of the photos with --columns")
        sources = feature_columns(worker, table, columns)
        items = []
        for key, row, label in rows:
            value = row.get(column)
            if isinstance(value, dict):  # as Hugging Face's datasets store it
                value = value.get("bytes") or value.get("path")
            if isinstance(value, str):
                key, value = value, self.photo(value, table)
            features = {name: [typed(row.get(c), datatype) for c in names] for name, datatype, names in sources}
            items.append(Item(key, value or Failure(f"column {column!r} is empty"), label, features=features))

        listed = {item.content for item in items if isinstance(item.content, Path)}
        left_out = [key for key in self.named(PHOTOS) if self.files[key] not in listed]
        if left_out and not self.settings.annotations:
            raise Refusal(f"{table} lists photos, but not {some(left_out, 3)}: to take only its photos, name it with "
                          "--annotations; to take the folders as classes, remove it")
        return items

    def _rows(self, worker):
        table = self.the_only(self.named(TABLES))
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

        if worker.takes == "texts":
            return [Item(key, row.get(wanted[0]), label) for key, row, label in rows]
        types = [spec["datatype"] for spec in worker.inputs] * len(wanted)
        return [Item(key, [typed(row.get(name), t) for name, t in zip(wanted, types)], label)
                for key, row, label in rows]

    def _table(self, table):
        """Returns the key, the values and the class of each row, and the names of the columns."""
        self._refuse_unused("split")
        print("reading", table)
        rows, columns = read_table(self.files[table])
        column = self.settings.label_column or "label"
        if self.settings.label_column and column not in columns:
            raise Refusal(f"{table} has no column {column!r}, only {some(columns)}")
        return [(f"{table}:{i}", row, class_name(row.get(column))) for i, row in enumerate(rows)], columns

    def _refuse_unused(self, *names):
        for name in names:
            if getattr(self.settings, name):
                raise Refusal(f"--{name.replace('_', '-')} does not apply to this kind of data")

    def _objects(self):
        self._refuse_unused("label_column", "columns")
        documents = {}
        for key in [self.the_only([])] if self.settings.annotations else self.named([".json", ".yaml", ".yml"]):
            document = read_document(self.files[key])
            is_coco = isinstance(document, dict) and {"images", "annotations", "categories"} <= document.keys()
            is_yolo = isinstance(document, dict) and "names" in document
            if is_coco or is_yolo:
                documents[key] = (self._coco if is_coco else self._yolo, document)
        key = self.the_only(list(documents))
        if key is None:
            return [Item(key, self.files[key]) for key in self.named(PHOTOS)]
        if key not in documents:
            raise Refusal(f"{key} has neither COCO's images, annotations and categories, nor YOLO's names")
        print("reading", key)
        read, document = documents[key]
        try:
            return read(key, document)
        except (KeyError, TypeError) as error:
            raise Refusal(f"{key} is incomplete: {type(error).__name__}: {error}") from None

    def _coco(self, source, document):
        self._refuse_unused("split")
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
            items[image].truth.append({
                "name": names[category], "bbox": [float(v) for v in a["bbox"]], "iscrowd": int(a.get("iscrowd", 0)),
                "segmentation": a.get("segmentation") or None,
            })
        return list(items.values())

    def _yolo(self, source, document):
        names = document["names"]
        names = {int(i): str(name) for i, name in (names.items() if isinstance(names, dict) else enumerate(names))}
        split = self.settings.split or "val"
        if not document.get(split):
            raise Refusal(f"{source} has no split {split!r}: choose one with --split")
        keys = []
        for part in document[split] if isinstance(document[split], list) else [document[split]]:
            keys += self._yolo_photos(source, str(document.get("path") or ""), part)

        items, has_labels = [], False
        for key in dict.fromkeys(keys):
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
            raise Refusal(f'no photo of the split {split!r} has labels: put them in a folder "labels" beside "images"')
        return items

    def _yolo_photos(self, source, root, part):
        """Returns the photos of a folder or a list. Paths in the YAML file are often those of another machine."""
        here = PurePosixPath(source).parent
        for place in (here / root / part, here / part, here / part.removeprefix("../")):
            place = os.path.normpath(place)
            if place in self.files:
                names = [line.strip() for line in self.files[place].read_text().splitlines() if line.strip()]
                return [os.path.normpath(PurePosixPath(place).parent / name) for name in names]
            if keys := [key for key in self.named(PHOTOS) if key.startswith(place + "/")]:
                return keys
        raise Refusal(f"{source} names {part!r}, which has no photos in the data: use a path relative to {source}")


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
    """Returns the rows of a table as dictionaries, and the names of its columns."""
    suffix = path.suffix.lower()
    try:
        if suffix == ".parquet":
            table = pyarrow.parquet.read_table(path)
            return with_class_names(table), table.column_names
        with path.open(encoding="utf-8-sig", newline="") as file:
            if suffix in (".csv", ".tsv"):  # as texts, so that the class 007 stays what it is
                csv.field_size_limit(1 << 30)
                reader = csv.DictReader(file, delimiter="," if suffix == ".csv" else "\t")
                return list(reader), list(reader.fieldnames or [])
            rows = [dict(json.loads(line)) for line in file if line.strip()]
            return rows, list(dict.fromkeys(name for row in rows for name in row))
    except (ValueError, TypeError, OSError, csv.Error) as error:
        raise Refusal(f"cannot read the table {path.name}: {error}") from None


def with_class_names(table):
    """Returns the rows of a table. Hugging Face's datasets store a class as its position in a list of names."""
    rows = table.to_pylist()
    info = json.loads((table.schema.metadata or {}).get(b"huggingface", "{}")).get("info", {})
    for column, feature in info.get("features", {}).items():
        if isinstance(feature, dict) and feature.get("_type") == "ClassLabel":
            names = dict(enumerate(feature["names"]))
            for row in rows:
                row[column] = names.get(row[column])
    return rows


def class_name(value):
    if isinstance(value, float) and (math.isnan(value) or value.is_integer()):  # pandas writes integers with a gap so
        value = None if math.isnan(value) else int(value)
    return None if value is None or value == "" else str(value)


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
    """Gives the items' classes the names that the model has for them. Raises Refusal if one is unknown or missing."""
    if unlabeled := [item.key for item in items if item.truth is None]:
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

    if worker.task == "zero-shot":
        worker.candidates = sorted(set(renamed.values()))
    elif worker.labels:
        matches = match_classes(renamed.values(), worker.labels)
        if unknown := sorted(set(renamed.values()) - set(matches)):
            raise Refusal(f"the model has no class {some(unknown)}; it has {some(worker.labels)}. "
                          "Classes are matched by name, never by position: rename them, or map them with --class-names")
        renamed = {name: matches[new] for name, new in renamed.items()}
    if changed := [f"{name} = {new}" for name, new in renamed.items() if name != new]:
        print("classes that have another name in the model:", some(changed))

    for item in items:
        if isinstance(item.truth, str):
            item.truth = renamed[item.truth]
        else:
            item.truth = [{**a, "name": renamed[a["name"]]} for a in item.truth]
