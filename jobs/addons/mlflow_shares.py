"""Gives each workspace a share of MLflow's space. This runs in MLflow's process, in front of its routes."""

import asyncio
import collections
import contextlib
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import time
import urllib.parse
from collections import Counter
from pathlib import Path

from run_mlflow import PORT, SAVE_SUCCEEDED, UPLOADING, walk

# The resources. Each has a share of its own, so a team without room for artifacts can still log metrics.
ARTIFACTS, FILES, DATABASE = "artifacts", "files", "database"

MAX_BYTES = 270 * 10**9  # a checkpoint holds about 300 GB
FILES_PER_MIB = 300  # of the job's memory; a save keeps all paths in memory
BLOCK = 4096  # bytes that a file or folder counts at least
MAX_PATH_BYTES = 1024
MAX_PATH_DEPTH = 64
ROW_FACTOR = 8  # bytes in the database that a byte of a request counts until the next measurement
SMALL_BODY = 512  # bytes
MEASURE_INTERVAL = 60  # seconds
PURGE_TIMEOUT = 600  # seconds

API = r"/(?:ajax-)?api/\d\.0/mlflow"
PUT_ARTIFACT = re.compile(API + r"-artifacts/artifacts/(.+)", re.DOTALL)
POST_ARTIFACT = re.compile(API + r"/upload-artifact")
DELETIONS = re.compile(API + r"/(runs|experiments|traces)/delete[a-z-]*")
END_RUN = re.compile(API + r"/runs/update")
# These take a POST, but store nothing for a tenant. Keep them in line with queryRoutes in server/mlflow.
UNCOUNTED = re.compile(
    r"/graphql|" + API + r"/(workspaces|[a-z-]+/search(-datasets)?|registered-models/get-latest-versions|"
    r"traces/(batchGetInfos|metrics|calculate-filter-correlation))"
)

# The references that MLflow's schema does not declare: an expression, the parent table and its column.
UNDECLARED = {
    "inputs": [("CASE destination_type WHEN 'RUN' THEN destination_id ELSE source_id END", "runs", "run_uuid")],
    "input_tags": [("input_uuid", "inputs", "input_uuid")],
    "entity_associations": [
        ("source_id", "trace_info", "request_id"),
        ("source_id", "evaluation_datasets", "dataset_id"),
    ],
}


class Refusal(Exception):
    """A request must not reach MLflow."""


def columns_of(database: sqlite3.Connection, table: str) -> list[str]:
    return [name for (name,) in database.execute("SELECT name FROM pragma_table_info(?)", [table])]


def rows_of_workspace(database: sqlite3.Connection, table: str) -> str:
    """Return the SQL condition for the rows that belong to the parameter :workspace."""
    if "workspace" in columns_of(database, table):
        return "workspace = :workspace"
    declared = 'SELECT "from", "table", "to" FROM pragma_foreign_key_list(?) WHERE seq = 0 ORDER BY "table" LIMIT 1'
    conditions = [
        f"{reference} IN (SELECT {key} FROM {parent} WHERE {rows_of_workspace(database, parent)})"
        for reference, parent, key in UNDECLARED.get(table) or database.execute(declared, [table]).fetchall()
    ]
    return " OR ".join(conditions) or "FALSE"


def files_of(path: str) -> int:
    """Return how many files a path counts as. A long one takes more memory."""
    return 1 + sys.getsizeof(path) // 256


class Storage:
    """MLflow's folder. The methods block."""

    def __init__(self, data: Path):
        self.data = data

    def connect(self):
        return contextlib.closing(sqlite3.connect(self.data / "mlflow.db", timeout=60, isolation_level=None))

    def workspaces(self) -> list[str]:
        with self.connect() as database:
            return [name for (name,) in database.execute("SELECT name FROM workspaces")]

    def folders(self, workspace: str) -> list[Path]:
        """Return the folders with a workspace's artifacts. The default workspace also has the top."""
        top = self.data / "artifacts"
        own = top / "workspaces" / workspace
        return [own, top] if workspace == "default" else [own]

    def measure(self, workspace: str) -> Counter:
        used = Counter()
        for folder in self.folders(workspace):
            for entry, status in walk(folder, skip=str(self.data / "artifacts/workspaces")):
                if not entry.name.startswith(UPLOADING):  # an upload has a reservation
                    used[ARTIFACTS] += max(status.st_size, BLOCK)
                    used[FILES] += files_of(entry.path.removeprefix(str(folder)))

        with self.connect() as database:
            for table, references in UNDECLARED.items():  # MLflow leaves these rows behind, and nobody would pay
                orphaned = [f"{ref} NOT IN (SELECT {key} FROM {parent})" for ref, parent, key in references]
                database.execute(f"DELETE FROM {table} WHERE {' AND '.join(orphaned)}")

            for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                size = " + ".join(f'total(length(CAST("{name}" AS BLOB)))' for name in columns_of(database, table))
                with_indexes = f"2 * ({size}) + 100 * count(*)"
                query = f"SELECT {with_indexes} FROM {table} WHERE {rows_of_workspace(database, table)}"
                used[DATABASE] += int(database.execute(query, {"workspace": workspace}).fetchone()[0])
        return used

    def deleted(self, workspace: str, table: str) -> list[str]:
        """Return the IDs of the experiments with rows in a table that are marked as deleted."""
        with self.connect() as database:
            condition = f"lifecycle_stage = 'deleted' AND {rows_of_workspace(database, table)}"
            query = f"SELECT DISTINCT experiment_id FROM {table} WHERE {condition}"
            return [str(experiment) for (experiment,) in database.execute(query, {"workspace": workspace})]

    def purge(self, workspace: str) -> None:
        """Remove for good what the workspace's users have deleted."""
        if not any(self.deleted(workspace, table) for table in ("experiments", "runs", "logged_models")):
            return
        for experiment in self.deleted(workspace, "experiments"):  # gc leaves the files of its models and traces
            for folder in self.folders(workspace):
                shutil.rmtree(folder / experiment, ignore_errors=True)

        command = [
            "mlflow",
            "gc",
            f"--workspace={workspace}",
            f"--backend-store-uri=sqlite:///{self.data}/mlflow.db",
            f"--tracking-uri=http://127.0.0.1:{PORT}",
        ]
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(command, timeout=PURGE_TIMEOUT, check=False)  # it prints its errors


class Account:
    """What one workspace uses."""

    def __init__(self):
        self.measured = Counter()
        self.written = Counter()  # an estimate for the requests that have ended since
        self.reserved = Counter()  # by the requests under way
        self.changed = False  # since the measurement
        self.may_have_deleted = True  # since the last purge
        self.measuring = asyncio.Lock()
        self.earliest = 0.0  # the time of the next measurement

    def used(self, resource: str) -> int:
        return self.measured[resource] + self.written[resource] + self.reserved[resource]


class Shares:
    """An ASGI application that refuses the writes for which a workspace has no room."""

    def __init__(self, app, storage: Storage, percent: int, memory_mib: int):
        self.app = app
        self.storage = storage
        self.part = percent / 100
        self.max_files = memory_mib * FILES_PER_MIB
        self.purging = asyncio.Lock()  # each purge is a process
        self.accounts = collections.defaultdict(Account)  # the servers name only workspaces that exist
        for workspace in storage.workspaces():
            self.accounts[workspace].measured = storage.measure(workspace)

    def share(self, account: Account, resource: str) -> int:
        """Return how much a workspace may use in all. The data is on the disk twice, and a save needs a draft."""
        disk = os.statvfs(self.storage.data)
        if resource == FILES:
            capacity = min(self.max_files, disk.f_files // 3 or self.max_files)
            free = disk.f_favail if disk.f_files else capacity
        else:
            capacity = min(MAX_BYTES, disk.f_blocks * disk.f_frsize // 3) * (0.1 if resource == DATABASE else 0.9)
            free = disk.f_bavail * disk.f_frsize // 2

        # However many teams there are, each leaves half of what it finds to the next.
        others = sum(other.used(resource) for other in self.accounts.values() if other is not account)
        available = max(0, min(capacity - others, account.measured[resource] + free))
        return int(min(capacity * self.part, available * max(self.part, 0.5)))

    def lacking(self, account: Account, need: Counter) -> str | None:
        return next((r for r in need if account.used(r) + need[r] > self.share(account, r)), None)

    async def measure(self, workspace: str, purge: bool = False) -> None:
        """Replace a workspace's estimates. It gets at most a fifth of the time for this."""
        account = self.accounts[workspace]
        async with account.measuring:
            if not (account.may_have_deleted if purge else account.changed):
                return
            await asyncio.sleep(account.earliest - time.monotonic())
            if purge:
                account.may_have_deleted = False
                async with self.purging:
                    await asyncio.to_thread(self.storage.purge, workspace)

            start = time.monotonic()
            included = account.written.copy()
            account.changed = False
            account.measured = await asyncio.to_thread(self.storage.measure, workspace)
            account.written -= included
            account.earliest = start + 5 * (time.monotonic() - start)

    async def measure_due(self, workspaces: list[str]) -> None:
        for workspace in workspaces:
            account = self.accounts[workspace]
            if time.monotonic() > account.earliest + MEASURE_INTERVAL and not account.measuring.locked():
                await self.measure(workspace)

    async def reserve(self, workspace: str, need: Counter) -> None:
        account = self.accounts[workspace]
        for purge in False, True:
            resource = self.lacking(account, need)
            if resource and need[resource] <= self.share(account, resource):
                await self.measure(workspace, purge)

        if resource := self.lacking(account, need):
            amounts = account.used(resource), self.share(account, resource), need[resource]
            used, share, more = (str(n) if resource == FILES else f"{n / 2**20:.2f} MiB" for n in amounts)
            raise Refusal(
                f'workspace "{workspace}" has no room in MLflow ({resource}): it uses {used} of its share of {share}, '
                f"and this call needs {more}; delete runs, logged models or experiments, "
                "or ask an operator for `rxvision mlflow start --team-share`"
            )
        account.reserved += need

    async def store(self, workspace: str, scope, receive, send) -> None:
        """Pass on a write, within a reservation. That grows with the body if the request states no length."""
        account = self.accounts[workspace]
        length = int(dict(scope["headers"]).get(b"content-length", 0))
        held = Counter()
        received = 0
        has_more = True
        refusal = None

        async def cover(size):
            if need := cost_of(scope, size) - held:
                await self.reserve(workspace, need)
                held.update(need)

        async def receive_counted():
            nonlocal received, has_more, refusal
            message = await receive()
            received += len(message.get("body", b""))
            has_more = message.get("more_body", False)
            try:
                if received > length:
                    await cover(received)
            except Refusal as error:
                refusal = error
                raise
            return message

        async def send_unless_refused(message):
            if not refusal:
                await send(message)

        try:
            await cover(length)
            await self.app(scope, receive_counted, send_unless_refused)
        except* Refusal as errors:
            refusal = refusal or errors.exceptions[0]
        finally:
            account.reserved -= held
            account.written += held
            account.changed |= bool(held)

        if refusal:
            while has_more:  # a client that is still sending would see only a broken connection
                has_more = (await receive()).get("more_body", False)
            await respond(send, 400, {"error_code": "BAD_REQUEST", "message": str(refusal)})  # clients do not retry it

    def status(self) -> dict:
        """Return what the leader reports as metrics; see server/mlflow."""
        used = {
            workspace: {r: min(n / max(self.share(account, r), 1), 1) for r, n in account.measured.items()}
            for workspace, account in self.accounts.items()
        }
        return {"SaveFailed": not (self.storage.data.parent / SAVE_SUCCEEDED).exists(), "Used": used}

    async def __call__(self, scope, receive, send):
        if scope.get("path") == "/rxvision/status":
            await respond(send, 200, self.status())
            return await self.measure_due(list(self.accounts))
        if scope["type"] != "http" or scope["method"] in ("GET", "HEAD") or is_post(scope, UNCOUNTED):
            return await self.app(scope, receive, send)

        workspace = dict(scope["headers"]).get(b"x-mlflow-workspace", b"default").decode()
        account = self.accounts[workspace]

        async def send_deleted(message):
            account.changed = True
            account.may_have_deleted = True
            await send(message)

        if scope["method"] == "DELETE" or is_post(scope, DELETIONS):
            await self.app(scope, receive, send_deleted)
        else:
            await self.store(workspace, scope, receive, send)
        await self.measure_due([workspace])  # the client has its response


def is_post(scope, route: re.Pattern) -> bool:
    return scope["method"] == "POST" and bool(route.fullmatch(scope["path"]))


def cost_of(scope, size: int) -> Counter:
    """Estimate what a write stores, given the size of its body."""
    if match := PUT_ARTIFACT.fullmatch(scope["path"]):
        path = check_path(match[1])
    elif is_post(scope, POST_ARTIFACT):
        path = check_path(urllib.parse.parse_qs(scope["query_string"].decode()).get("path", [""])[0])
    elif is_post(scope, END_RUN) and size <= SMALL_BODY:
        return Counter()
    else:
        return Counter({DATABASE: BLOCK + ROW_FACTOR * size})

    entries = path.count("/") + 1
    return Counter({ARTIFACTS: size + entries * BLOCK, FILES: entries * files_of(path)})


def check_path(path: str) -> str:
    """Return an artifact's path as MLflow decodes it. Refuse one that could not be measured or saved."""
    from mlflow.exceptions import MlflowException
    from mlflow.utils.uri import validate_path_is_safe

    with contextlib.suppress(MlflowException, ValueError):  # MLflow then refuses it
        path = validate_path_is_safe(path)
    if len(path.encode()) > MAX_PATH_BYTES or path.count("/") > MAX_PATH_DEPTH:
        raise Refusal(
            f"the artifact path {path[:100]!r} is too long: "
            f"use at most {MAX_PATH_BYTES} bytes and {MAX_PATH_DEPTH} nested folders"
        )
    if UPLOADING in path:
        raise Refusal(f"the artifact path {path[:100]!r} contains {UPLOADING!r}, which MLflow reserves: rename it")
    return path


async def respond(send, status: int, body: dict) -> None:
    text = json.dumps(body).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(text))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": text})


def create_app() -> Shares:
    """Return the application for `mlflow server --app-name`."""
    from mlflow.server.fastapi_app import app  # the parent process imports this module too, and need not load that

    storage = Storage(Path(os.environ["RX_CHECKPOINT_DIR"]) / "live/data")
    percent = int(os.environ.get("TEAM_SHARE", 33))
    return Shares(app, storage, percent, int(os.environ.get("NOMAD_MEMORY_LIMIT", 1024)))
