"""Tests how the program reads and scores data. They need no worker."""

import io
import json
import sys
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow.parquet
from PIL import Image

sys.path.insert(0, str(Path(__file__).with_name("program")))

import dataset
import optimize
import scores
from serving import Failure, Refusal


def photo(width=40, height=20, orientation=1):
    file, exif = io.BytesIO(), Image.Exif()
    exif[dataset.EXIF_ORIENTATION] = orientation
    Image.new("RGB", (width, height)).save(file, "JPEG", exif=exif)
    return file.getvalue()


def model(task="classify", takes="photos", labels=("cat", "dog")):
    return SimpleNamespace(task=task, takes=takes, labels=list(labels), inputs=[], candidates=None, features={})


def found(label, box, probability=0.9):
    return {"label": label, "box": box, "probability": probability}


def coco(images, annotations):
    return json.dumps({"images": images, "annotations": annotations, "categories": [{"id": 0, "name": "dog"}]})


class ProgramTest(unittest.TestCase):
    def data(self, files, *flags):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, content in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return dataset.Data(dataset.parser("").parse_args(["m", str(root), *flags]))

    def read(self, files, worker, *flags):
        data = self.data(files, *flags)
        items = data.items(worker)
        dataset.rename_classes(data, items, worker)
        return items

    def test_folders_match_by_name(self):
        files = {"10/sub/a.jpg": "", "t-shirt_top/b.PNG": "", "tench/c.jpg": "", ".ipynb_checkpoints/d.jpg": ""}
        items = self.read(files, model(labels=["2", "10", "T-shirt/top", "tench, Tinca tinca"]))
        self.assertEqual([item.truth for item in items], ["10", "T-shirt/top", "tench, Tinca tinca"])

    def test_names_that_do_not_match(self):
        for name, labels in {"0": ["cat", "dog"], "cow": ["cat"], "c": ["c++", "c#"], "x": ["x, a", "x, b"]}.items():
            with self.subTest(name), self.assertRaisesRegex(Refusal, "has no class"):
                self.read({name + "/a.jpg": ""}, model(labels=labels))
        items = self.read({"0/a.jpg": "", "names.json": '{"0": "dog"}'}, model(), "--class-names=names.json")
        self.assertEqual(items[0].truth, "dog")

    def test_unlabeled_and_ambiguous_data(self):
        with self.assertRaisesRegex(Refusal, "1 of 2 inputs have no label"):
            self.read({"cat/a.jpg": "", "b.jpg": ""}, model())
        with self.assertRaisesRegex(Refusal, "choose one with --annotations"):
            self.read({"train.csv": "text,label", "test.csv": "text,label"}, model(takes="texts"))

    def test_stray_table(self):
        files = {"cat/a.jpg": "", "dog/b.jpg": "", "cat/notes.csv": "file,label\na.jpg,cat"}
        with self.assertRaisesRegex(Refusal, "but not 'dog/b.jpg'"):
            self.read(files, model())
        self.assertEqual(len(self.read(files, model(), "--annotations=cat/notes.csv")), 1)

    def test_features_follow_the_order_of_the_model(self):
        worker = model()
        worker.inputs = [{"name": "photo", "datatype": "FP32"}, {"name": "x", "datatype": "FP32"}]
        worker.features = {"x": ["v:b", "v__a"]}
        for columns in ("v__a,v__b", "a,b"):
            items = self.read({"p.jpg": "", "t.csv": f"file,label,{columns}\np.jpg,cat,1.5,2"}, worker)
            self.assertEqual(items[0].features, {"x": [2, 1.5]})

        worker.features = {"x": ["v:a", "w:a"]}
        with self.assertRaisesRegex(Refusal, "no column for the model's feature 'v__a'"):
            self.read({"p.jpg": "", "t.csv": "file,label,a\np.jpg,cat,1"}, worker)
        with self.assertRaisesRegex(Refusal, "add a table"):
            self.read({"cat/p.jpg": ""}, worker)

    def test_shifted_numbers(self):
        worker = model(takes="texts", labels=[])
        items = self.read({"t.csv": "text,label\na,1\nb,2"}, worker)
        with self.assertRaisesRegex(Refusal, "answers '0', but never '2'"):
            scores.check_answers(worker, items, [["0"], ["1"]])

    def test_class_labels_of_hugging_face(self):
        features = {"info": {"features": {"label": {"_type": "ClassLabel", "names": ["dog", "cat"]}}}}
        table, file = pyarrow.table({"text": ["a", "b"], "label": [0, 1]}), io.BytesIO()
        pyarrow.parquet.write_table(table.replace_schema_metadata({"huggingface": json.dumps(features)}), file)
        items = self.read({"test.parquet": file.getvalue()}, model(takes="texts"))
        self.assertEqual([item.truth for item in items], ["dog", "cat"])

    def test_failed_inputs_count_as_wrong(self):
        items = self.read({"a.jpg": "", "labels.csv": "file,label\na.jpg,cat\nmissing.jpg,cat"}, model())
        self.assertIsInstance(items[1].content, Failure)
        self.assertEqual(scores.score("classify", items, [["cat"], Failure("no")]).value, 0.5)

    def test_coco_ids_do_not_matter(self):
        ids = [2**64 - 1 - i for i in range(10)]
        labels = coco([{"id": i, "file_name": f"{i}.jpg"} for i in ids],
                      [{"id": 0, "image_id": i, "category_id": "0", "bbox": [1, 1, 10, 10]} for i in ids])
        items = self.read({"labels.json": labels, **{f"photos/{i}.jpg": photo() for i in ids}}, model("detect"))
        answers = [[found("dog", [1, 1, 11, 11])]] * 5 + [Failure("no")] * 5
        self.assertAlmostEqual(scores.score("detect", items, answers).value, 0.505, 3)
        self.assertEqual(scores.score("detect", items, [[]] * 10).value, 0)

    def test_rotated_photos(self):
        labels = coco([{"id": 1, "file_name": "a.jpg", "width": 40, "height": 20}], [])
        with self.assertRaisesRegex(Refusal, "EXIF"):
            self.read({"labels.json": labels, "a.jpg": photo(orientation=6)}, model("detect"))
        files = {"data.yaml": "val: ../valid/images\nnames: {1: dog}", "valid/images/a.jpg": photo(orientation=6),
                 "valid/labels/a.txt": "1 0.5 0.5 0.5 0.5\n"}
        self.assertEqual(self.read(files, model("detect"))[0].truth[0]["bbox"], [5, 10, 10, 20])
        with self.assertRaisesRegex(Refusal, "from 0 to 1"):
            self.read({**files, "valid/labels/a.txt": "1 5 5 10 10"}, model("detect"))

    def test_object_pairs(self):
        truth = [{"name": "dog", "bbox": [0, 0, 10, 10], "iscrowd": 0},
                 {"name": "cat", "bbox": [50, 0, 9, 9], "iscrowd": 0}]
        answer = [found("cat", [0, 0, 10, 10]), found("dog", [20, 20, 30, 30]), found("cat", [50, 0, 59, 9], 0.1)]
        self.assertEqual(scores.pair_objects(truth, answer), [("dog", "cat"), ("", "dog"), ("cat", "")])

    def test_digest_covers_names_and_contents(self):
        digests = [self.data(files).digest()
                   for files in ({"a/x": "1"}, {"a/x": "1", ".b": ""}, {"b/x": "1"}, {"a/x": "2"})]
        self.assertEqual([digests.index(d) for d in digests], [0, 0, 2, 3])

    def test_neighbors_and_not_cosines_decide(self):
        rng = np.random.default_rng(0)
        original = 10 + rng.normal(size=(200, 16))
        self.assertEqual(scores.agreement("embed", list(original), list(2 * original)).mean(), 1)
        self.assertLess(scores.agreement("embed", list(original), list(original + rng.normal(size=(200, 16)))).mean(),
                        0.5)

    def test_choice(self):
        def choose(count, *candidates):
            comparison = SimpleNamespace(metric="accuracy", value=0.9, floor=0.89, allowed=0.01, needed=100,
                                         count=count)
            best, text = optimize.choose(optimize.Candidate("original", alone=10), list(candidates), comparison)
            return best and best.name, text

        good = optimize.Candidate("good", value=0.9, alone=20)
        self.assertEqual(choose(100, optimize.Candidate("bad", value=0.7, alone=30), good)[0], "good")
        self.assertEqual(choose(100, optimize.Candidate("slow", value=0.9, alone=10))[0], None)
        self.assertEqual(choose(99, good)[0], None)
        self.assertIn("too small to tell",
                      choose(100, optimize.Candidate("unsure", value=0.9, margin=0.03, alone=20))[1])


if __name__ == "__main__":
    unittest.main()
