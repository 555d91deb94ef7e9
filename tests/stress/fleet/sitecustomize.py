"""Caches the bytecode of zip-imported modules on the test hosts.

Ansible sends each task as a zip of sources, which takes 0.2 s to compile per host and task. Real hosts do that in
parallel, but the test hosts share one machine's CPUs.
"""

import _imp
import marshal
import os
import sys
import zipimport
from types import CodeType

CACHE_PREFIX = "/run/python-compiled"  # on tmpfs; only root can write the cache, other users read it

_compile = zipimport._compile_source  # type: ignore[attr-defined]


def _compile_once(path: str, source: bytes) -> CodeType:
    place = f"{CACHE_PREFIX}-{_imp.source_hash(0, source).hex()}"
    try:
        with open(place, "rb") as file:
            known: CodeType = marshal.loads(file.read())
            return known
    except OSError:
        pass
    code: CodeType = _compile(path, source)
    try:
        with open(f"{place}.{os.getpid()}", "wb") as made:
            made.write(marshal.dumps(code))
        os.rename(made.name, place)
    except OSError:
        pass
    return code


zipimport._compile_source = _compile_once  # type: ignore[attr-defined]

if os.environ.pop("OLDER_PYTHON", ""):  # simulates a `python3` that is too old for the agent
    sys.version_info = (3, 10, 12, "final", 0)  # type: ignore[misc, assignment]
