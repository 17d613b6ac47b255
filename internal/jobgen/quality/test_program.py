"""Tests how the program reads and scores data. They need no worker."""

import contextlib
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
import predictions
import scores
from serving import Failure, Refusal


def photo(width=40, height=20, orientation=1):
    file, exif = io.BytesIO(), Image.Exif()
    exif[dataset.EXIF_ORIENTATION] = orientation
    Image.new("RGB", (width, height)).save(file, "JPEG", exif=exif)
    return file.getvalue()


def model(task="classify", takes="photos", labels=("cat", "dog")):
    return SimpleNamespace(task=task, takes=takes, labels=list(labels), inputs=[], candidates=None, features={},
                           limits={}, threshold=0.25, top_k=300, object_limit=100)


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
        self.assertEqual(scores.score(model("classify"), items, [["cat"], Failure("no")]).value, 0.5)

    def test_coco_ids_do_not_matter(self):
        ids = [2**64 - 1 - i for i in range(10)]
        labels = coco([{"id": i, "file_name": f"{i}.jpg"} for i in ids],
                      [{"id": 0, "image_id": i, "category_id": "0", "bbox": [1, 1, 10, 10]} for i in ids])
        items = self.read({"labels.json": labels, **{f"photos/{i}.jpg": photo() for i in ids}}, model("detect"))
        answers = [[found("dog", [1, 1, 11, 11])]] * 5 + [Failure("no")] * 5
        self.assertAlmostEqual(scores.score(model("detect"), items, answers).value, 0.505, 3)
        self.assertEqual(scores.score(model("detect"), items, [[]] * 10).value, 0)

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
        self.assertEqual(scores.pair_objects(truth, scores.confident(answer)),
                         [("dog", "cat"), ("", "dog"), ("cat", "")])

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

    def served(self, annotations, answer):
        """Returns the score of one photo with dogs, and what it ignores."""
        labels = coco([{"id": 1, "file_name": "a.jpg"}], [{"image_id": 1, "category_id": 0, **a} for a in annotations])
        data, worker = self.data({"labels.json": labels, "a.jpg": photo()}), model("detect")
        items = data.items(worker)
        dataset.rename_classes(data, items, worker)
        result = scores.score(worker, items, [answer])
        scores.add_served(result, worker, items, [answer])
        return result, data.describe_ignored()

    def test_served_metrics(self):
        box = [0, 0, 10, 10]
        for name, (answer, want) in {
            "right": ([found("dog", box)], [1, 1, 0]),
            "below the threshold": ([found("dog", box, 0.2)], [0, 0, 1]),
            "twice": ([found("dog", box)] * 2, [0.5, 1, 1]),
            "a class without labels": ([found("cat", box)] * 3 + [found("dog", box)], [0.25, 1, 3]),
        }.items():
            with self.subTest(name):
                result, _ = self.served([{"bbox": box}], answer)
                self.assertAlmostEqual(result.value, 1)
                self.assertEqual([result.metrics[m] for m in ("precision", "recall", "count_error")], want)

    def test_best_threshold(self):
        result, _ = self.served([{"bbox": [0, 0, 9, 9]}], [found("dog", [0, 0, 9, 9], p) for p in (0.2, 0.1)])
        self.assertEqual(result.curve["Best"], 0.15)

    def test_limit_comes_from_the_data(self):
        lefts = range(0, 2000, 10)
        result, _ = self.served([{"bbox": [x, 0, 9, 9]} for x in lefts],
                                [found("dog", [x, 0, x + 9, 9]) for x in lefts])
        self.assertAlmostEqual(result.value, 1)

    def test_ignored_labels(self):
        one, crowd = {"bbox": [0, 0, 9, 9]}, {"bbox": [20, 0, 20, 20], "iscrowd": 1, "attributes": {"rotation": 30}}
        result, ignored = self.served([one, one, crowd], [found("dog", [0, 0, 9, 9]), found("dog", [21, 1, 25, 5])])
        self.assertEqual([result.metrics["precision"], result.metrics["recall"]], [1, 1])
        self.assertRegex(ignored, "1 .*'rotation', 1 .*crowds, 1 repeated")
        for labels in ([crowd], [{"bbox": [0.1, 0.1, 0.5, 0.5]}]):
            with self.subTest(labels), self.assertRaisesRegex(Refusal, "nothing to score"):
                self.served(labels, [])

    def test_several_labels(self):
        for files in ({"a.jpg": "", "t.csv": "file,label\na.jpg,cat\na.jpg,dog"}, {"cat/a.jpg": "", "dog/a.jpg": ""},
                      {"a.jpg": "", "t.jsonl": '{"file": "a.jpg", "label": ["cat", "dog"]}'}):
            with self.subTest(files), self.assertRaisesRegex(Refusal, "several labels"):
                self.read(files, model())
        self.assertEqual(len(self.read({"cat/a.jpg": "", "dog/a.jpg": ""}, model(), "--scoring=0")), 2)

    def test_new_classes(self):
        items = self.read({"Cat/a.jpg": "", "cow/b.jpg": ""}, model(), "--new-classes=accept")
        self.assertEqual([item.truth for item in items], ["cat", "cow"])
        with self.assertRaisesRegex(Refusal, "has no class"):
            self.read({"cow/b.jpg": ""}, model(), "--new-classes=accept")

    def test_shards_of_a_split(self):
        files = {f"{split}-0000{i}-of-00002.csv": "text,label\na,cat" for split in ("test", "train") for i in (0, 1)}
        self.assertEqual(len(self.read(files, model(takes="texts"), "--split=test")), 2)
        del files["test-00001-of-00002.csv"]
        with self.assertRaisesRegex(Refusal, "one of 2 files"):
            self.read(files, model(takes="texts"), "--split=test")

    def test_partitions(self):
        names = ("label=cat/a.csv", "label=d%6Fg/b.csv", "_temporary/0/label=cat/a.csv")
        items = self.read(dict.fromkeys(names, "text\na"), model(takes="texts"))
        self.assertEqual([item.truth for item in items], ["cat", "dog"])
        self.assertNotEqual(items[0].id, items[1].id)

    def test_other_tables(self):
        for name, files in {"Delta": ["_delta_log/0.json", "a.parquet"], "WebDataset": ["0.tar"]}.items():
            with self.subTest(name), self.assertRaisesRegex(Refusal, name):
                self.read(dict.fromkeys(files, ""), model(takes="texts"))

    def test_paths_of_another_machine(self):
        files = {"images/val/a.jpg": photo(), "images/train/a.jpg": "", "labels/val/a.txt": "0 0.5 0.5 0.5 0.5",
                 "cvat.txt": "data/images/val/a.jpg", "absolute.txt": "/set/images/val/a.jpg"}
        for val in ("/set/images/val", "C:\\set\\images\\val", "cvat.txt", "absolute.txt"):
            with self.subTest(val):
                items = self.read({**files, "data.yaml": f"val: {val}\nnames: [dog]"}, model("detect"))
                self.assertEqual([item.key for item in items], ["images/val/a.jpg"])
        with self.assertRaisesRegex(Refusal, "choose one with --split"):
            self.read({**files, "classes.txt": "dog"}, model("detect"))

    def test_two_names_for_one_photo(self):
        labels = coco([{"id": i, "file_name": f"../upload/{i}/a.jpg"} for i in (1, 2)], [])
        with self.assertRaisesRegex(Refusal, "different names"):
            self.read({"result.json": labels, "images/a.jpg": photo()}, model("detect"))

    def test_predictions_follow_content_and_settings(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        Path("old").mkdir()
        Path("old", predictions.FILE).touch()

        def computed(files, options):
            keys = []

            def predict(items):
                for item in items:
                    keys.append(item.key)
                    yield json.dumps({"key": item.id, "error": None}).encode() + b"\n"

            worker = SimpleNamespace(release="1", request=lambda: {"options": options}, predict=predict, answer=str)
            predictions.collect(worker, self.read(files, model()), ["old"])
            Path(predictions.FILE).replace(Path("old", predictions.FILE))
            return keys

        self.assertEqual(computed({"cat/a.jpg": "1"}, ""), ["cat/a.jpg"])
        self.assertEqual(computed({"cat/a.jpg": "2", "dog/b.jpg": "1"}, ""), ["cat/a.jpg"])
        self.assertEqual(computed({"dog/b.jpg": "1"}, "top_k=1"), ["dog/b.jpg"])

    def test_gain_and_noise(self):
        def gain(clock, cpu):
            return optimize.gain([{"Alone": rate, "PerCPU": cpu} for rate in clock], [{"Alone": 1, "PerCPU": 1}] * 6)

        self.assertAlmostEqual(gain([1.12] * 6, 1.03)[0], 1.03)
        self.assertLess(gain([0.9, 1.6] * 3, 1.2)[1], 1)
        self.assertGreater(gain([1.8, 2.2] * 3, 2)[1], 1.5)

    def test_choice(self):
        def choose(count, *candidates):
            comparison = SimpleNamespace(metric="accuracy", value=0.9, floor=0.89, allowed=0.01, needed=100,
                                         count=count)
            best, text = optimize.choose(optimize.Candidate("original"), list(candidates), comparison)
            return best and best.name, text

        good = optimize.Candidate("good", value=0.9, gain=2, least_gain=1.5)
        self.assertEqual(choose(100, optimize.Candidate("bad", value=0.7, gain=3, least_gain=2), good)[0], "good")
        self.assertEqual(choose(100, optimize.Candidate("slow", value=0.9))[0], None)
        self.assertEqual(choose(100, optimize.Candidate("noisy", value=0.9, gain=1.2, least_gain=0.9))[0], None)
        self.assertEqual(choose(99, good)[0], None)
        self.assertIn("too small to tell",
                      choose(100, optimize.Candidate("unsure", value=0.9, margin=0.03, gain=2, least_gain=1.5))[1])


if __name__ == "__main__":
    unittest.main()
