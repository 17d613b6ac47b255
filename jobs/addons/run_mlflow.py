"""Runs MLflow on the folder live/data, and keeps a consistent copy of that in the folder saved."""

import collections
import contextlib
import hashlib
import os
import shutil
import sqlite3
import subprocess
import sys
import time
import zipfile
from pathlib import Path

from supervise import building, running, supervise

PORT = 5000
SAVE_INTERVAL = 10  # seconds
IDLE_INTERVAL = 1800  # seconds between saves without a change; they keep RxvisionCheckpointOverdue quiet
SETTLE_TIME = 3  # seconds; a node does not resume from files that a task wrote just before it failed
LARGE_FILE = 32 << 20  # bytes
UPLOADING = ".artifact.uploading."  # MLflow's prefix for unfinished files
SAVE_SUCCEEDED = "save-succeeded"  # a file in the folder live; removing it works even on a full disk


def walk(root, skip=None):
    """Yield the entry and the status of each file and folder below root, but do not enter the folder skip."""
    folders = [root]  # os.walk is recursive, and tenants choose the depth
    while folders:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                if entry.is_dir() and entry.path != skip:
                    folders.append(entry.path)
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    yield entry, entry.stat()


def archive_of(name, size, salt):
    """Return the name of an artifact's archive. Small files share 4,096 archives, and a large one has its own."""
    digest = hashlib.sha256(salt + os.fsencode(name)).hexdigest()
    return f"{digest if size >= LARGE_FILE else digest[:3]}.zip"


def copy_database(source, target):
    with contextlib.closing(sqlite3.connect(source)) as old, contextlib.closing(sqlite3.connect(target)) as new:
        old.backup(new)


class Store:
    """MLflow's database and artifacts. It restores them from the saved copy, unless they are still there."""

    def __init__(self, root):
        self.scratch = root / "live"
        self.data = self.scratch / "data"
        self.saved = root / "saved"
        self.saved.mkdir(exist_ok=True)
        if not self.data.exists():
            with building(self.data, self.scratch / "new") as draft:
                self.restore(draft)
            (self.scratch / SAVE_SUCCEEDED).touch()
        for entry, _ in walk(self.data / "artifacts"):
            if entry.is_file() and entry.name.startswith(UPLOADING):  # left by a crash
                os.unlink(entry.path)

        # Without a salt, a tenant could steer its files into one archive, which each change would rewrite.
        salt = self.saved / "salt"
        if not salt.exists():
            salt.write_bytes(os.urandom(16))
        self.salt = salt.read_bytes()

        # In this mode, a copy does not block MLflow's writes.
        self.database = sqlite3.connect(self.data / "mlflow.db")
        self.database.execute("PRAGMA journal_mode=WAL")
        self.saved_version = None
        self.archived = {}  # like the result of scan
        for path in self.saved.glob("*.zip"):
            with zipfile.ZipFile(path) as archive:
                self.archived[path.name] = {f.filename: (f.file_size, int(f.comment)) for f in archive.infolist()}

    def restore(self, folder):
        if (self.saved / "mlflow.db").exists():
            shutil.copyfile(self.saved / "mlflow.db", folder / "mlflow.db")
        for path in self.saved.glob("*.zip"):
            with zipfile.ZipFile(path) as archive:
                for file in archive.infolist():
                    # In a state from the middle of a save, a path can be both a file and a folder.
                    with contextlib.suppress(FileExistsError, IsADirectoryError, NotADirectoryError):
                        os.utime(archive.extract(file, folder / "artifacts"), ns=(int(file.comment),) * 2)

    def scan(self):
        """Return the size and the modification time of each artifact, by its archive and then by its path."""
        archives = collections.defaultdict(dict)
        root = self.data / "artifacts"
        for entry, status in walk(root):
            if not entry.is_dir() and not entry.name.startswith(UPLOADING):
                name = entry.path.removeprefix(f"{root}/")
                archives[archive_of(name, status.st_size, self.salt)][name] = status.st_size, status.st_mtime_ns
        return archives

    def write_archive(self, name, files):
        draft = self.scratch / "draft.zip"
        with zipfile.ZipFile(draft, "w") as archive:
            for path, (_, modified) in sorted(files.items()):
                entry = zipfile.ZipInfo(path)
                entry.comment = str(modified).encode()
                with (
                    contextlib.suppress(FileNotFoundError, IsADirectoryError, NotADirectoryError),  # deleted since
                    open(self.data / "artifacts" / path, "rb") as source,
                    archive.open(entry, "w", force_zip64=True) as target,
                ):
                    shutil.copyfileobj(source, target)
        draft.replace(self.saved / name)
        self.archived[name] = files

    def save(self):
        """Update the saved copy, and record whether that has worked. A partial save also makes a new checkpoint."""
        try:
            self.save_database()  # first, so that it is saved even if an artifact is not
            self.save_artifacts()
        except Exception:
            (self.scratch / SAVE_SUCCEEDED).unlink(missing_ok=True)
            raise
        (self.scratch / SAVE_SUCCEEDED).touch()

    def save_database(self):
        version = self.database.execute("PRAGMA data_version").fetchone(), time.time() // IDLE_INTERVAL
        if version != self.saved_version:
            draft = self.scratch / "draft.db"
            draft.unlink(missing_ok=True)
            copy_database(self.data / "mlflow.db", draft)
            draft.replace(self.saved / "mlflow.db")
            self.saved_version = version

    def save_artifacts(self):
        archives = self.scan()
        present = {path for files in archives.values() for path in files}
        self.delete_archives([name for name, files in self.archived.items() if present.isdisjoint(files)])
        changed = [name for name, files in archives.items() if files != self.archived.get(name)]
        try:
            for name in sorted(changed, key=lambda name: sum(size for size, _ in archives[name].values())):
                self.write_archive(name, archives[name])
        finally:
            (self.scratch / "draft.zip").unlink(missing_ok=True)  # it may have filled the disk

        self.delete_archives(self.archived.keys() - archives.keys())  # their files have moved to other archives

    def delete_archives(self, names):
        for name in names:
            (self.saved / name).unlink()
            del self.archived[name]


def install_shares(folder):
    """Make mlflow_shares.py known to MLflow, which finds applications by their packages' entry points."""
    package = folder / "shares-0.dist-info"
    package.mkdir(parents=True, exist_ok=True)
    (package / "METADATA").write_text("Name: shares\nVersion: 0\n")
    (package / "entry_points.txt").write_text("[mlflow.app]\nshares = mlflow_shares:create_app\n")
    paths = [str(folder), str(Path(__file__).resolve().parent), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


def main():
    sys.setrecursionlimit(10_000)  # a restore creates folders recursively, and a path can have 2,048 of them
    store = Store(Path(os.environ["RX_CHECKPOINT_DIR"]))
    install_shares(store.scratch / "plugins")
    database = f"sqlite:///{store.data}/mlflow.db"
    command = [
        "mlflow",
        "server",
        "--host=127.0.0.1",
        f"--port={PORT}",
        "--workers=1",
        "--app-name=shares",
        "--enable-workspaces",
        f"--backend-store-uri={database}",
        f"--artifacts-destination={store.data}/artifacts",
        "--uvicorn-opts=--no-access-log",
    ]

    # This creates or migrates the tables before any save can see them half done.
    subprocess.run(["mlflow", "db", "upgrade", database], cwd=store.scratch, check=True)
    try:
        with running(command, store.scratch) as server:
            supervise([server], store.save, SAVE_INTERVAL)
    finally:
        store.save()
        time.sleep(SETTLE_TIME)


if __name__ == "__main__":
    main()
