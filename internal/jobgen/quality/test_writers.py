"""Tests that the program reads what the real tools write. It needs the packages of tools/install/python/writers.txt."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

import datumaro
import deltalake
import duckdb
import numpy as np
import pandas
import polars
import supervision
from label_studio_sdk.converter import Converter
from PIL import Image

sys.path.insert(0, str(Path(__file__).with_name("program")))

import dataset
import layouts
from serving import Refusal

CLASSES = ["cat", "dog"]
BOX = [10, 20, 30, 40]  # of a dog, in a photo of 200 by 100 pixels
PHOTO = "upload/1/a.png"


def read(folder, *flags, task="detect", takes="photos"):
    worker = SimpleNamespace(task=task, takes=takes, labels=CLASSES, inputs=[], features={})
    data = dataset.Data(dataset.parser("").parse_args(["m", folder, *flags]))
    items = data.items(worker)
    dataset.rename_classes(data, items, worker)
    return items


def write_label_studio(form, dog=""):
    config = f"""<View><Image name="image" value="$image"/><RectangleLabels name="label" toName="image">
        <Label value="cat"/><Label value="dog" {dog}/></RectangleLabels></View>"""
    result = {"from_name": "label", "to_name": "image", "type": "rectanglelabels",
              "original_width": 200, "original_height": 100,
              "value": {"x": 5, "y": 20, "width": 15, "height": 40, "rotation": 0, "rectanglelabels": ["dog"]}}
    task = {"id": 1, "data": {"image": "/data/" + PHOTO}, "annotations": [{"id": 1, "result": [result]}]}
    Path("tasks.json").write_text(json.dumps([task]))
    converter = Converter(config, ".", upload_dir=os.path.abspath("upload"))
    converter.convert("tasks.json", os.path.abspath("DATA"), form, is_dir=False)


def write_datumaro(form, label=None):
    """Writes two subsets, whose photos have different sizes, and the same name if the format allows it."""
    def item(subset, width):
        photo = datumaro.Image.from_numpy(np.zeros((100, width, 3), np.uint8), ext=".png")
        annotations = [label or datumaro.Bbox(*BOX, label=1)]
        name = subset if form == "voc" else "frame_000000"  # VOC has one folder, where either photo would be lost
        return datumaro.DatasetItem(name, subset=subset, media=photo, annotations=annotations)

    items = [item("train", 300), item("val", 200)]
    datumaro.Dataset.from_iterable(items, categories=CLASSES).export("DATA", form, save_media=True)


def in_supervision():
    boxes = supervision.Detections(np.float32([[10, 20, 40, 60]]), class_id=np.array([1]))
    return supervision.DetectionDataset(CLASSES, [PHOTO], {PHOTO: boxes})


class WritersTest(unittest.TestCase):
    @contextlib.contextmanager
    def case(self, name):
        with self.subTest(name), tempfile.TemporaryDirectory() as temp, contextlib.chdir(temp):
            Path(PHOTO).parent.mkdir(parents=True)
            Image.new("RGB", (200, 100)).save(PHOTO)
            yield

    def check_box(self, folder, *flags):
        [item] = read(folder, *flags)
        self.assertEqual(item.upright_size(), (200, 100))
        self.assertEqual([a["name"] for a in item.truth], ["dog"])
        np.testing.assert_allclose(item.truth[0]["bbox"], BOX, atol=0.01)

    def check_conversion(self, name, *flags):
        with self.assertRaisesRegex(Refusal, "format " + name):
            read("DATA")
        command = layouts.CONVERSIONS[name].replace("PHOTOS", "DATA/images").replace("LABELS", "DATA/Annotations")
        path = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
        subprocess.run(command, shell=True, check=True, env=os.environ | {"PATH": path})
        self.check_box("NEW", *flags)

    def test_label_studio(self):
        for form in ("COCO_WITH_IMAGES", "YOLO_WITH_IMAGES", "YOLO_OBB_WITH_IMAGES"):
            for dog in ("", 'category="7"'):
                with self.case(form + dog):
                    write_label_studio(form, dog)
                    self.check_box("DATA")

    def test_datumaro(self):
        for form in ("coco", "coco_instances", "yolo_ultralytics"):
            with self.case(form):
                write_datumaro(form)
                self.check_box("DATA", "--split=val")
        with self.case("class folders"):
            write_datumaro("imagenet_with_subset_dirs", datumaro.Label(1))
            self.assertEqual([item.truth for item in read("DATA", "--split=val", task="classify")], ["dog"])

    def test_supervision(self):
        with self.case("COCO"):
            in_supervision().as_coco("DATA/images", "DATA/labels.json")
            self.check_box("DATA")
        with self.case("YOLO"):
            in_supervision().as_yolo("DATA/images", "DATA/labels", "DATA/data.yaml")
            self.check_box("DATA")
        with self.case("class folders"):
            labels = {PHOTO: supervision.Classifications(np.array([1]))}
            supervision.ClassificationDataset(CLASSES, [PHOTO], labels).as_folder_structure("DATA")
            self.assertEqual([item.truth for item in read("DATA", task="classify")], ["dog"])

    def test_conversions(self):
        for name, form in {"Darknet": "yolo", "CVAT's Pascal VOC": "voc"}.items():
            with self.case(name):
                write_datumaro(form)
                self.check_conversion(name, "--split=val")
        for name, write in {"Pascal VOC": "as_pascal_voc", "labelme": "as_labelme"}.items():
            with self.case(name):
                getattr(in_supervision(), write)("DATA/images", "DATA/Annotations")
                self.check_conversion(name)

    def test_tables(self):
        table = pandas.DataFrame({"text": ["a", "b"], "label": CLASSES})
        for name, write in {
            "pandas": lambda: table.to_parquet("DATA", partition_cols=["label"]),
            "polars": lambda: polars.from_pandas(table).write_parquet("DATA", partition_by="label"),
            "DuckDB": lambda: duckdb.from_df(table).write_parquet("DATA", partition_by=["label"]),
        }.items():
            with self.case(name):
                write()
                self.assertEqual([item.truth for item in read("DATA", task="classify", takes="texts")], CLASSES)
        with self.case("Delta"), self.assertRaisesRegex(Refusal, "Delta Lake"):
            deltalake.write_deltalake("DATA", table)
            read("DATA", task="classify", takes="texts")


if __name__ == "__main__":
    unittest.main()
