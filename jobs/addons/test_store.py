"""Tests the copy of MLflow's data. Run it with `make test-python`."""

import shutil
import sqlite3
import tempfile
import unittest
from pathlib import Path

from run_mlflow import SAVE_SUCCEEDED, UPLOADING, Store


class StoreTest(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.store = Store(self.root)
        self.artifacts = self.store.data / "artifacts"

    def write(self, name, text):
        (self.artifacts / name).parent.mkdir(parents=True, exist_ok=True)
        (self.artifacts / name).write_text(text)

    def files(self):
        return {str(p.relative_to(self.artifacts)): p.read_text() for p in self.artifacts.rglob("*") if p.is_file()}

    def move_to_another_node(self):
        self.store.database.close()
        shutil.rmtree(self.root / "live")
        self.store = Store(self.root)

    def test_only_committed_rows_return(self):
        self.store.save()
        mlflow = sqlite3.connect(self.store.data / "mlflow.db")
        mlflow.executescript("CREATE TABLE runs (name); INSERT INTO runs VALUES ('done')")
        mlflow.execute("INSERT INTO runs VALUES ('open')")
        self.store.save()
        mlflow.close()

        self.move_to_another_node()
        self.assertEqual(self.store.database.execute("SELECT name FROM runs").fetchall(), [("done",)])

    def test_changed_artifacts_return(self):
        wanted = {"a/changed": "newer", "a/ü \n\\.pt": "PK", "deep/" * 300 + "file": ""}
        for name in "a/changed", "a/deleted", f"a/{UPLOADING}1":
            self.write(name, "old")
        self.store.save()
        (self.artifacts / "a/deleted").unlink()
        for name, text in wanted.items():
            self.write(name, text)
        self.store.save()

        self.move_to_another_node()
        self.assertEqual(self.files(), wanted)

    def test_restored_artifacts_are_not_archived_again(self):
        self.write("model", "weights")
        self.store.save()
        self.move_to_another_node()
        self.assertEqual(self.store.scan(), self.store.archived)

    def test_database_is_saved_although_an_artifact_is_not(self):
        self.write("model", "weights")
        (self.store.scratch / "draft.zip").mkdir()
        self.assertRaises(OSError, self.store.save)
        self.assertTrue((self.store.saved / "mlflow.db").exists())

    def test_failed_save_is_reported_until_one_succeeds(self):
        marker = self.store.scratch / SAVE_SUCCEEDED
        self.write("model", "weights")
        (self.store.scratch / "draft.zip").mkdir()
        self.assertRaises(OSError, self.store.save)
        self.assertFalse(marker.exists())

        (self.store.scratch / "draft.zip").rmdir()
        self.store.save()
        self.assertTrue(marker.exists())

    def test_restart_keeps_unsaved_data(self):
        self.store.save()
        self.write("model", "weights")
        Store(self.root)
        self.assertEqual(self.files(), {"model": "weights"})


if __name__ == "__main__":
    unittest.main()
