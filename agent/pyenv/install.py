"""The steps of an installation. They run with the environment's own Python, which may be as old as 3.7.

Usage: install.py base | store | resolve | build | relocate

RX_ENV is the environment. RX_BUILD is a temporary folder with the programs in bin/ and the step's input in job.json.
A step leaves its result there, in report.json; package helper documents the fields. The steps `resolve` and `build`
work in a copy of the project, and run its code. The others must never do that, because all runs share their results.
"""

import base64
import concurrent.futures
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import urllib.parse
from pathlib import Path

ENV = Path(os.environ["RX_ENV"])
BUILD = Path(os.environ["RX_BUILD"])
PYTHON = ENV / "bin/python"
SITE = Path(sysconfig.get_path("purelib"))
WORKERS = int(os.environ["RX_WORKERS"])

EXIT_INVALID = 65  # another attempt would fail in the same way
LOCK_HEADER = 'lock-version = "1.0"\ncreated-by = "rxvision"\n'
PROJECT_PLACEHOLDER = b"/rx-project-placeholder"

# uv and pip have no exit code for a failure of the network.
OUTAGE = re.compile(
    "error sending request|Request failed after|HTTP status server error|Too Many Requests|network timeout"
    "|error decoding response body|Could not resolve host|NewConnectionError|ReadTimeoutError|No space left on device"
)
# The patterns for omit(). Their first group stays.
REQUIRED_UV = rb"(?m)((?:\A|^\[tool\.uv\].*\n)(?:(?!\[).*\n)*?)required-version *=.*"
EDITABLE_CHECKOUT = rb"(?m)^([ \t]*)(?:-e|--editable)[ =]*(?=git\+)"


class Failure(Exception):
    """A step cannot go on. The text is for the user."""


class Refusal(Failure):
    """A failure that another attempt would repeat."""


def say(text):
    sys.stderr.write(text.rstrip() + "\n")
    sys.stderr.flush()


def failure(code, output, text):
    """Return the exception for a program that has failed."""
    return Failure(text) if code < 0 or OUTAGE.search(output) else Refusal(text)


def uv(*args, env=None):
    """Return the standard output of uv. Its messages appear only in the exception."""
    command = [BUILD / "bin/uv", *args]
    done = subprocess.run(command, env=env, capture_output=True, encoding="utf-8", errors="replace")
    if done.returncode != 0:
        raise failure(done.returncode, done.stderr, done.stderr or f"uv has ended with code {done.returncode}")
    return done.stdout


def write(path, lines):
    path.write_text("".join(line + "\n" for line in lines), encoding="utf-8")
    return path


def replace(path, contents):
    """Replace a file without writing to it, because other environments may link it."""
    mode = path.stat().st_mode
    path.unlink()
    path.write_bytes(contents)
    path.chmod(mode)


def own_files(paths):
    """Return the regular files that this step has written. Those from the cache have further links."""
    return [path for path in paths if not path.is_symlink() and path.is_file() and path.stat().st_nlink == 1]


def make_scripts_portable(prefix):
    """Let each command start the Python in its own folder, so that it works in every environment that links it."""
    python = re.escape(bytes(ENV / "bin/python")) + rb"[\d.]*"
    header = re.compile(rb"#! ?%s( .*)?\n|#!/bin/sh\n'''exec' .*python.*\n(' '''\n)?" % python)
    # Python reads a line that starts with a form feed and # as a comment, and the shell does not.
    portable = b'#!/bin/sh\n\f#/ 2>/dev/null; exec "$(dirname "$(realpath "$0")")/python" "$0" "$@"\n'
    for path in own_files((prefix / "bin").glob("*")):
        with path.open("rb") as file:
            found = header.match(file.read(8192))
        if found:
            replace(path, portable + path.read_bytes()[found.end() :])


def compile_bytecode(prefix):
    """Compile the new modules, except test suites. Tasks cannot add bytecode to the cache themselves."""
    modules = []
    for folder, subfolders, names in os.walk(prefix / "lib"):
        subfolders[:] = [name for name in subfolders if name not in ("test", "tests", "__pycache__")]
        modules += own_files(Path(folder, name) for name in names if name.endswith(".py"))

    def compile_share(share):  # packages may have files with syntax errors, so the exit code means nothing
        command = [PYTHON, "-I", "-S", "-W", "ignore", "-m", "compileall", "-qq", "-i", "-"]
        subprocess.run(command, input=b"\n".join(map(bytes, share)), stderr=subprocess.DEVNULL)

    processes = min(max(WORKERS // 2, 1), len(modules) // 500 + 1) if modules else 0
    with concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(compile_share, (modules[i::processes] for i in range(processes))))


def installed():
    """Return the versions of the environment's packages, by name."""
    return {p["name"]: p["version"] for p in json.loads(uv("pip", "list", "--format", "json"))}


def base(_):
    """Finish an environment that bootstrap.sh has created, and describe it."""
    conda = {"=".join(path.stem.rsplit("-", 2)): path for path in ENV.glob("conda-meta/*.json")}
    if not conda:
        add_pip()
    make_scripts_portable(ENV)
    compile_bytecode(ENV)

    return {
        "Version": sys.version.split()[0],
        "ABI": sysconfig.get_config_var("SOABI"),
        "Site": str(SITE.resolve().relative_to(ENV.resolve())),
        "Installed": installed(),
        "Conda": sorted(conda),
        "CondaDigests": {name: json.loads(path.read_bytes()).get("sha256") for name, path in conda.items()},
        "Variables": activation_variables(),
    }


def add_pip():
    """Install the pip that comes with Python, or that of the index. Without either, uv stands in for it."""
    folders = [sysconfig.get_config_var("WHEEL_PKG_DIR"), sysconfig.get_path("stdlib") + "/ensurepip/_bundled"]
    wheels = [wheel for folder in folders if folder for wheel in Path(folder).glob("pip-*.whl")]
    source = ["--no-index", "--find-links", wheels[0].parent] if wheels else []
    try:
        uv("pip", "install", "--no-build", *source, "pip")
    except Refusal:
        for name in "pip", "pip3":
            write(ENV / "bin" / name, ["#!/bin/sh", 'exec uv pip "$@"']).chmod(0o755)


def activation_variables():
    """Return what conda packages set on activation, such as the paths of their compilers."""
    scripts = sorted(ENV.glob("etc/conda/activate.d/*.sh"))
    if not scripts:
        return {}

    def variables_after(scripts):
        command = ["bash", "-c", 'for script; do . "$script" >/dev/null; done; env -0', "bash", *scripts]
        output = subprocess.check_output(command, env={"CONDA_PREFIX": str(ENV), "PATH": f"{ENV}/bin:{os.defpath}"})
        return {tuple(entry.split("=", 1)) for entry in os.fsdecode(output).split("\0") if entry}

    return {name: value for name, value in variables_after(scripts) - variables_after([]) if name != "PATH"}


def store(job):
    """Unpack each wheel into a folder of its own, packages/KEY. What is refused here is left to the step `build`."""
    (BUILD / "packages").mkdir()
    outages = []

    def store_or_note(package):
        try:
            if not outages:
                store_package(package)
        except Refusal:
            pass
        except Failure as error:
            outages.append(error)

    with concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(store_or_note, sorted(job["Packages"], key=lambda package: -package["Bytes"])))
    if outages:
        raise outages[0]


def store_package(package):
    folder = BUILD / "tmp" / package["Key"]
    prefix = folder / "prefix"
    (prefix / "lib").mkdir(parents=True)
    (prefix / "lib64").symlink_to("lib")  # as in a virtual environment
    if package["Bytes"] > 50 << 20:
        say(f"Downloading {package['Name']} ({package['Bytes'] >> 20} MiB)")

    options = ["--no-build", "--prefix", prefix, "--cache-dir", folder / "cache", "--link-mode", "hardlink"]
    if not install_from_mirror(package, folder, options):
        if not package["Lock"]:
            return
        uv("pip", "install", *options, "-r", write(folder / "pylock.toml", [LOCK_HEADER, package["Lock"]]))

    shutil.rmtree(folder / "cache")
    (prefix / "lib64").unlink()
    make_scripts_portable(prefix)
    compile_bytecode(prefix)
    remove_lock(prefix)
    prefix.rename(BUILD / "packages" / package["Key"])
    say(f" + {package['Name']}=={package['Version']}")


def remove_lock(prefix):
    """Remove the file that uv locks. If environments shared it, they would wait for each other."""
    with contextlib.suppress(FileNotFoundError):
        (prefix / ".lock").unlink()


def install_from_mirror(package, folder, options):
    """Install a package from the operator's index, if that has a file with a locked digest. Report whether it has."""
    if "UV_DEFAULT_INDEX" not in os.environ or not package["Requirement"]:
        return False
    requirement = write(folder / "requirement.txt", [package["Requirement"]])
    try:
        verify = ["--require-hashes"] if package["Lock"] else []
        uv("pip", "install", *options, *verify, "--no-deps", "-r", requirement)
    except Refusal:
        return False
    return True


@contextlib.contextmanager
def requirements(job):
    """Prepare the copy of the project for uv, and yield the files of requirements to install."""
    if job["Own"] or job["Setup"]:
        add_repository()

    with contextlib.ExitStack() as undo:
        for settings in Path("pyproject.toml"), Path("uv.toml"):
            if settings.is_file() and omit(settings, REQUIRED_UV, undo):
                say(f"required-version in {settings} is ignored, because the node has only one version of uv.")

        file = Path(job["File"])
        if job["Format"] == "conda":
            os.chdir(file.parent)  # conda runs pip there
            file = write(Path("rx-pip-section.txt"), [line.replace("-r file:", "-r ") for line in job["Pip"] or []])
            undo.callback(file.absolute().unlink)
        if job["Format"] in ("conda", "requirements"):
            job["Hashes"], job["Lines"] = read_like_pip(file, undo)
        yield [f"./{file}"] if job["Format"] in ("conda", "requirements") or job["ListsDependencies"] else []


def add_repository():
    """Give the copy an empty Git history. Build tools that derive a version from Git fail without one."""
    if shutil.which("git"):
        settings = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        commit = "git -c user.name=rxvision -c user.email= commit -q --allow-empty -m upload"
        subprocess.run("git init -q && " + commit, shell=True, env=settings, capture_output=True)


def omit(file, pattern, undo):
    """Remove a pattern's matches from a file of the project, until `undo` closes. Report whether there are any."""
    text = file.read_bytes()
    rest = re.sub(pattern, rb"\1", text)
    if rest != text:
        file.write_bytes(rest)
        undo.callback(file.absolute().write_bytes, text)
    return rest != text


def read_like_pip(first, undo):
    """Have uv treat a file of requirements, and those that it includes, as pip would.

    Return the digests that they state, by package, and all their lines. The helper checks the resolved files against
    the digests.
    """
    os.environ["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # pip considers the versions of all indexes
    hashes = {}
    lines = []
    files = [first.resolve()]
    for file in files:
        omit(file, EDITABLE_CHECKOUT, undo)  # uv installs only local folders in that way
        for line in logical_lines(file):
            lines.append(line)
            included = re.match(r"(?:-[rc]|--requirement|--constraint)[ =]*(.+)", line)
            if included:
                other = (file.parent / included[1].strip("'\"")).resolve()
                if other.is_file() and other not in files:
                    files.append(other)
                elif "://" in included[1]:
                    say("Warning: hashes in a file of requirements at a URL are not checked. Copy it to the project.")
            elif line.startswith(("-i", "--index-url")):  # uv would prefer its variables to the file
                os.environ.pop("UV_DEFAULT_INDEX", None)
                os.environ.pop("UV_INDEX_URL", None)
            elif "--hash" in line:
                bare_file = re.match(r"(?:\w+://\S*/|[\w./-]*/)?([\w.-]+?)-\d[^\s/]*\.(?:whl|gz|zip)\b", line)
                name = name_in(bare_file[1] if bare_file else line)
                digests = re.findall(r"--hash[ =]+sha256:(\w+)", line.lower())
                if not digests:
                    raise Refusal(f"{file.name}: state a sha256 hash for {name}, because no other kind is checked")
                hashes.setdefault(name, []).extend(digests)
    return hashes, lines


def logical_lines(file):
    """Return the lines of a file of requirements, joined at backslashes and without comments."""
    data = file.read_bytes()
    text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", errors="replace")
    text = re.sub(r"(?m)(^|[ \t])#.*", "", text)
    return [line.strip() for line in re.sub(r"\\\r?\n", " ", text).splitlines()]


def name_in(requirement):
    """Return the normalized name with which a requirement starts."""
    return re.sub(r"[-_.]+", "-", re.match(r"[\w.-]*", requirement)[0]).lower()


def each(flag, values):
    return [f"{flag}={value}" for value in values or []]


def sources(job, files, plan):
    """Return the files of requirements and the options for a project without a lock."""
    lines = list(job["With"] or [])
    options = ["--overrides", write(BUILD / "overrides.txt", lines)] if plan["Overrides"] else []
    if plan["Own"]:
        extras = f"[{','.join(job['Extras'])}]" if job["Extras"] else ""
        lines.append(f"-e {Path(job['Root']).as_uri()}{extras}")
    if job["ListsDependencies"]:
        options += each("--extra", job["Extras"])
    return [*files, write(BUILD / "added.txt", lines)], options


def with_optional_project(job, plan, attempt):
    """Call attempt(). If it fails with a project that the requirements do not ask for, call it again without that."""
    try:
        attempt()
    except Refusal as error:
        if not plan["Own"]:
            raise
        if job["Own"] == "required" and not job["Setup"]:
            advice = "If the build needs other packages, install the project with --setup."
            raise Refusal(f"{error}{advice if 'ModuleNotFoundError' in str(error) else ''}") from None

        plan["Own"] = False
        attempt()
        if job["Own"] == "optional" and not job["Setup"]:
            say(f"The project itself cannot be installed:\n{error}")
            plan["OwnFailed"] = True


def resolve(job):
    """Choose the versions, and write them in the format of PEP 751."""
    report = choose_versions(job)
    if job["Lock"]:
        for lock in report["Locks"]:
            file = BUILD / lock["File"]
            text = with_relative_paths(file.read_text("utf-8"), Path(job["Root"]).resolve())
            file.write_text(with_logins(text, urls_with_logins(job)), "utf-8")
    return report


def with_relative_paths(lock, root):
    """Return a lock that finds the project's own wheels and folders, wherever a replica has the project."""

    def relative(match):
        path = Path(urllib.parse.unquote(match[1]) if match[1] else match[2])
        if root not in path.parents:
            return match[0]
        return "path = " + json.dumps(str(path.relative_to(root)), ensure_ascii=False)

    return re.sub(r'\burl = "file://(/[^"]*)"|\bpath = "(/[^"]*)"', relative, lock)


def urls_with_logins(job):
    """Return the project's URLs that hold a password or a token. The operator's index is never among them."""
    lines = job.get("Lines", []) + (job["With"] or [])
    for name in "pyproject.toml", "uv.toml":
        settings = Path(job["Root"], name)
        if settings.is_file():
            lines += logical_lines(settings)
    return re.findall(r"""(https?://)([^\s/"'\\]+@)([^\s"']+)""", "\n".join(lines))


def with_logins(lock, urls):
    """Return a lock with the logins that uv has removed. A replica reads no other list of packages.

    Each of the urls is a scheme, a login and the rest. Among those of one host, the most similar wins.
    """

    def add_login(match):
        scheme, rest = match.groups()
        same_host = [url for url in urls if url[0] == scheme and url[2].split("/")[0] == rest.split("/")[0]]
        if not same_host:
            return match[0]
        _, login, _ = max(same_host, key=lambda url: len(os.path.commonprefix([url[2], rest])))
        return f'url = "{scheme}{login}{rest}"'

    return re.sub(r'\burl = "(https?://)([^"]*)"', add_login, lock)


def choose_versions(job):
    plan = {"Own": bool(job["Own"]), "Overrides": False, "OwnFailed": False}
    export = {"uv": export_uv, "poetry": export_poetry, "pylock": lambda job: Path(job["File"])}.get(job["Format"])
    with requirements(job) as files:
        if not export:
            with_optional_project(job, plan, lambda: resolve_requirements(job, files, plan))
            replaced = [name_in(line) for line in job["With"]] if plan["Overrides"] else []
            hashes = {name: digests for name, digests in job.get("Hashes", {}).items() if name not in replaced}
            return {"Plan": plan, "Locks": [{"File": "pylock.toml", "Hashes": hashes, "Unhashed": job["Unhashed"]}]}

        locked = select(export(job), job["Extras"] if job["Format"] == "pylock" else [])
        locks = [{"File": "pylock.project.toml", "Selected": locked, "Hashes": job.get("Hashes")}]
        if job["With"]:
            pins = [f"{name}=={version}" for name, version in locked.items() if version]
            pins += [pin for pin in job["Pins"] or [] if name_in(pin) not in locked]
            compile_lock([write(BUILD / "added.txt", job["With"])], pins)
            locks.append({"File": "pylock.toml"})
        plan["Own"] = plan["Own"] and job["Format"] != "uv"  # that lock lists the project itself
        return {"Plan": plan, "Locks": locks}


def resolve_requirements(job, files, plan):
    # The conda build of a package has other dependencies than its wheel. The step `build` checks its version.
    present = ["--excludes", write(BUILD / "present.txt", installed())] if job["Format"] == "conda" else []
    for overrides in False, True:  # as in uv, --with wins a conflict with the project
        plan["Overrides"] = overrides
        inputs, options = sources(job, files, plan)
        arguments = [*inputs, *options, *present]
        try:
            job["Unhashed"], without_those = unhashed_packages(job, arguments)
            return compile_lock(arguments + without_those, job["Pins"], job["Extras"])
        except Refusal as error:
            if overrides or not job["With"] or "No solution found" not in str(error):
                raise


def unhashed_packages(job, arguments):
    """Return the versions that come from the operator's index, by name, if that index lists no digests.

    Also return the arguments that keep them out of the lock. uv would download all of them to compute the digests.
    """
    index = urllib.parse.urlsplit(os.environ.get("UV_DEFAULT_INDEX", ""))
    pins = job["Pins"] or []
    if not index.netloc or job["Lock"] or job.get("Hashes") or any(" @ " in pin for pin in pins):
        return {}, []
    options = ["--no-header", "--no-annotate", "--emit-index-annotation", "--emit-build-options"]
    try:
        text = uv("pip", "compile", "--python", PYTHON, *arguments, *options, "-o", write(BUILD / "chosen.txt", pins))
    except Refusal:  # compile_lock explains it
        return {}, []

    address = index._replace(netloc=index.netloc.rpartition("@")[2]).geturl().rstrip("/")
    versions = dict(re.findall(rf"(?m)^(\S+)==(\S+)\n +# from {re.escape(address)}/?$", text))
    if not versions or "--no-binary" in text or lists_digests(f"{address}/{min(versions)}/", index.password):
        return {}, []
    others = [pin for pin in re.findall(r"(?m)^[\w.-]+==\S+", text) if name_in(pin) not in versions]
    return versions, ["--excludes", write(BUILD / "unhashed.txt", versions), write(BUILD / "others.txt", others)]


def lists_digests(page, password):
    from urllib.request import Request, urlopen  # it is slow to import

    request = Request(page, headers={"Accept": "text/html"})
    if password:
        request.add_unredirected_header("Authorization", b"Basic " + base64.b64encode(b":" + password.encode()))
    try:
        with urlopen(request, timeout=60) as response:
            return b"sha256" in response.read(1 << 20)
    except OSError:  # a lock is always right
        return True


def compile_lock(arguments, preferred, extras=None):
    """Resolve requirements to pylock.toml. The preferred pins stay as far as the requirements allow."""
    lock = Path("pylock.rx.toml")  # its paths are relative to its folder
    write(lock, [LOCK_HEADER, *(map(lock_entry, preferred) if preferred else ["packages = []"])])
    command = [BUILD / "bin/uv", "pip", "compile", "--python", PYTHON, "--no-header", *arguments, "--output-file", lock]
    done = subprocess.run(command, capture_output=True, errors="replace")
    if done.returncode != 0:
        needs_python = re.search(r"Python\s+(version|ABI|implementation)", done.stderr)
        advice = f"This is Python {sys.version.split()[0]}. To choose another, use --python.\n" if needs_python else ""
        raise failure(done.returncode, done.stderr, done.stderr + advice)

    for unknown in re.finditer(r"The package `(.*)` does not have an extra named `(.*)`", done.stderr):
        if "file://" in unknown[1] and unknown[2] in map(name_in, extras or []):
            raise Refusal(f"--extra: the project has no extra named {unknown[2]}\n")
        say(unknown[0])
    shutil.move(str(lock), BUILD / "pylock.toml")


def lock_entry(pin):
    """Convert a pin for a pylock.toml. Only there does uv prefer the commit that a branch had."""
    checkout = re.fullmatch(r"\S+ @ git\+(\S+)@([0-9a-f]{40})(?:#\S+)?(?: # (\S+))?", pin)
    fields = {"name": name_in(pin), "version": pin.partition("==")[2]}
    if checkout:
        url, commit, revision = checkout.groups()
        fields.update({"vcs.type": "git", "vcs.url": url, "vcs.commit-id": commit, "vcs.requested-revision": revision})
    return "[[packages]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in fields.items() if value)


def select(lock, extras):
    """Return the versions in a lock that apply to this node, by name. A local package has the version ""."""
    shutil.copy(lock, BUILD / "pylock.project.toml")
    dry_run = ["--dry-run", "--output-format", "json", "--target", BUILD / "tmp/empty"]
    changes = json.loads(uv("pip", "install", *dry_run, "-r", f"./{lock}", *each("--extra", extras)))["changes"]
    return {change["name"]: change.get("version", "") for change in changes}


def export_uv(job):
    export = ["export", "--frozen", "--no-header", *each("--extra", job["Extras"])]
    lock = Path("pylock.exported.toml")
    uv(*export, "--output-file", lock)

    # To uv, a lock is also out of date if it names another index than the operator's. So compare its versions.
    def versions():
        return {line.split(" ;")[0] for line in uv(*export, "--no-hashes", "--no-annotate").splitlines()}

    try:
        uv("lock", "--check", "--offline", env={k: v for k, v in os.environ.items() if k != "UV_DEFAULT_INDEX"})
    except Failure:
        before = versions()
        try:
            uv("lock")
        except Refusal as error:
            raise Refusal(f"{error}uv.lock does not match pyproject.toml: run `uv lock`") from None
        changes = ", ".join(sorted(versions() ^ before)[:6])
        if changes:
            raise Refusal(f"uv.lock is out of date ({changes}): run `uv lock`") from None
    return lock


def export_poetry(job):
    poetry = ["tool", "run", "--python", PYTHON, "--with", "poetry-plugin-export<2", "--from", "poetry<3", "poetry"]
    extras = each("--extras", job["Extras"])
    try:
        text = uv(*poetry, "export", *each("--with", job["Groups"]), *extras)
    except Refusal as error:
        lock = Path("poetry.lock").read_text()
        if "Dependency walk failed" not in str(error) or "[package.source]" in lock:
            advice = "Run `poetry lock`. Or run `poetry export -o pins.txt`, and add --requirements pins.txt."
            raise Refusal(f"{error}\nPoetry cannot export poetry.lock here. {advice}") from None
        text = planned_by_poetry(uv(*poetry, "install", "--dry-run", "--no-root", "--no-ansi", *extras), lock)

    exported = write(Path("rx-poetry.txt"), [text.replace(Path.cwd().as_uri(), ".")])
    with contextlib.ExitStack() as undo:
        job["Hashes"], job["Lines"] = read_like_pip(exported, undo)
        compile_lock([exported, "--no-deps"], None)
    return Path(shutil.copy(BUILD / "pylock.toml", "pylock.exported.toml"))


def planned_by_poetry(plan, lock):
    """Return the requirements in a dry run of Poetry. Its export fails for some old locks that it can install."""
    lines = []
    step = r"(?m)^ +\S (?:Installing|Updating|Downgrading) (\S+) \((?:.* -> )?(\S+)\)(?:$|.*Already installed)"
    for name, version in re.findall(step, plan):
        digests = re.findall(rf'-{re.escape(version)}[-.].*"(sha256:\w+)"', lock)
        lines.append(" ".join([f"{name}=={version}", *each("--hash", digests)]))
    if not lines:
        raise Refusal(f"{plan}\nPoetry lists no packages for poetry.lock: run `poetry lock`")
    return "\n".join(lines)


def build(job):
    """Install what the cache could not supply, and the project. Then run the user's command."""
    plan = job["Plan"]
    with requirements(job) as files:
        if job["Format"] in ("uv", "poetry", "pylock"):
            install_locked(job["Packages"] or [])
            with_optional_project(job, plan, lambda: plan["Own"] and uv("pip", "install", "--no-deps", "-e", "."))
        else:
            with_optional_project(job, plan, lambda: install_requirements(job, files, plan))

    os.chdir(job["Root"])
    if job["Setup"]:
        run_setup(job["Setup"])
    make_scripts_portable(ENV)
    compile_bytecode(ENV)
    if job["Moves"]:
        for path in Path.cwd().as_uri()[len("file://") :], os.getcwd():
            replace_project_path(os.fsencode(path), PROJECT_PLACEHOLDER)
        make_links_relative()
    return {"Plan": plan}


def install_locked(packages):
    missing = [package["Lock"] for package in packages if not install_from_mirror(package, BUILD, [])]
    if missing:
        lock = write(Path("pylock.rx.toml"), [LOCK_HEADER, *missing])
        uv("pip", "install", "-r", lock)
        lock.unlink()


def install_requirements(job, files, plan):
    inputs, options = sources(job, files, plan)
    command = ["pip", "install", *each("--requirements", inputs), *options]
    pins = job["Pins"] or []
    try:
        uv(*command, "--constraints", write(BUILD / "pins.txt", pins))
    except Refusal as error:
        if "conflicting URLs" not in str(error):
            raise
        commits = write(BUILD / "commits.txt", [pin for pin in pins if " @ " in pin])  # a branch has moved on
        uv(*command, "--constraints", BUILD / "pins.txt", "--overrides", commits)


def run_setup(command):
    present = installed()
    for tool in "setuptools", "wheel":  # builds without isolation expect them
        if tool not in present:
            with contextlib.suppress(Refusal):
                uv("pip", "install", tool)

    say("$ " + command)
    shell = [shutil.which("bash") or "sh", "-ec", command]
    last = b""
    with subprocess.Popen(shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        for output in iter(process.stdout.read1, b""):
            os.write(2, output)
            last = (last + output)[-8192:]
    if process.returncode != 0:
        text = f"The command of --setup has ended with code {process.returncode}."
        raise failure(process.returncode, last.decode(errors="replace"), text)
    for lost in sorted((BUILD / "home").iterdir()):
        say(f"Warning: the run does not get ~/{lost.name}. Have --setup write to the project or to $VIRTUAL_ENV.")


def make_links_relative():
    for link in [path for path in Path.cwd().rglob("*") if path.is_symlink()]:
        target = os.readlink(str(link))
        if (target + "/").startswith(os.getcwd() + "/"):
            link.unlink()
            link.symlink_to(os.path.relpath(target, link.parent))


def relocate(job):
    """Point the editable packages at the working directory of a task that has no mounts."""
    replace_project_path(PROJECT_PLACEHOLDER, os.fsencode(job["Root"]))


def replace_project_path(old, new):
    for pattern in "*.pth", "*.py", "*.egg-link", "*.dist-info/direct_url.json", "../../../bin/*":
        for path in SITE.glob(pattern):
            is_small_file = path.is_file() and not path.is_symlink() and path.stat().st_size < 1 << 20
            text = path.read_bytes() if is_small_file else b""
            if old in text and b"\0" not in text:
                replace(path, text.replace(old, new))


def main():
    step = {step.__name__: step for step in (base, store, resolve, build, relocate)}[sys.argv[1]]
    os.environ["UV_PYTHON"] = str(PYTHON)
    try:
        report = step(json.loads((BUILD / "job.json").read_bytes()))
    except Failure as error:
        say(str(error))
        sys.exit(EXIT_INVALID if isinstance(error, Refusal) else 1)
    remove_lock(ENV)
    (BUILD / "report.json").write_text(json.dumps(report))


if __name__ == "__main__":
    main()
