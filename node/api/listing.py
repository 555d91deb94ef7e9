"""A page of the artifacts, by the names that users call them: files and folders in one order."""

from __future__ import annotations

from protocol.fleet import RESERVED_KIND
from protocol.names import FOLDER_KIND, called, folder_name
from storage.manifest.queries import Listed, Queries, check_glob


async def listed_after(queries: Queries, glob: str | None, after: str, limit: int) -> list[Listed]:
    """The first `limit` names behind `after`; a file and a folder of one name come together. Raises
    InvalidQueryError."""
    pattern = check_glob(glob)
    folders = await queries.list_artifacts(folder_name(pattern), limit=limit, after=after and folder_name(after))
    found = sorted([*await _files(queries, pattern, after, limit), *folders], key=lambda each: called(each.record.name))
    names = {called(each.record.name) for each in found[:limit]}
    return [each for each in found if called(each.record.name) in names]


async def _files(queries: Queries, pattern: str, after: str, limit: int) -> list[Listed]:
    """Folders and our own records lie among them, and may be many: they are jumped over."""
    files: list[Listed] = []
    while len(files) < limit:
        page = await queries.list_artifacts(pattern, limit=limit, after=after)
        kinds = [each.record.name.partition("/")[0] for each in page]
        files += [each for each, kind in zip(page, kinds, strict=True) if kind not in (FOLDER_KIND, RESERVED_KIND)]
        if len(page) < limit or not page:
            break
        after = f"{kinds[-1]}0" if kinds[-1] in (FOLDER_KIND, RESERVED_KIND) else page[-1].record.name  # "/" < "0"
    return files
