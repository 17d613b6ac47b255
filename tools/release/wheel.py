"""wheel.py PROGRAM LICENSES VERSION PLATFORMS DIR writes a wheel into DIR that installs PROGRAM as the command rxvision.

PLATFORMS are platform tags, separated by dots. The format is described at
https://packaging.python.org/specifications/binary-distribution-format/.
"""

import base64
import hashlib
import pathlib
import re
import sys
import zipfile

program, licenses, version, platforms, out = sys.argv[1:]
number, _, suffix = version.partition("-")
if suffix:  # Python's versions allow other text only after a plus sign
    version = number + ".dev0+" + re.sub(r"\W+", ".", suffix)
name = f"rxvision-{version}"

files = {
    f"{name}.data/scripts/rxvision": pathlib.Path(program).read_bytes(),
    f"{name}.dist-info/METADATA": (f"Metadata-Version: 2.1\nName: rxvision\nVersion: {version}\n"
                                   "Summary: The client of rxvision, for jobs, models and results\n").encode(),
    f"{name}.dist-info/WHEEL": ("Wheel-Version: 1.0\nGenerator: rxvision\nRoot-Is-Purelib: false\n" + "".join(
        f"Tag: py3-none-{platform}\n" for platform in platforms.split("."))).encode(),
}
for path in sorted(pathlib.Path(licenses).rglob("*")):
    if path.is_file():
        files[f"{name}.dist-info/licenses/{path.relative_to(licenses)}"] = path.read_bytes()


def digest(data):
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()


record = f"{name}.dist-info/RECORD"
lines = [f"{path},sha256={digest(data)},{len(data)}\n" for path, data in files.items()]
files[record] = "".join([*lines, record + ",,\n"]).encode()

with zipfile.ZipFile(f"{out}/{name}-py3-none-{platforms}.whl", "w") as wheel:
    for path, data in files.items():
        entry = zipfile.ZipInfo(path)  # with a fixed time
        entry.external_attr = (0o100755 if "/scripts/" in path else 0o100644) << 16
        wheel.writestr(entry, data, zipfile.ZIP_DEFLATED)
