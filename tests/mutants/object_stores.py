"""Mutants of the object store client and of backups in buckets."""

from mutant import LOSING, Mutant

CONTRACT = "-x tests/node/objectstore/test_store_contract.py -k "

OBJECT_STORE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "commits an upload's label as its last part",
        "node/objectstore/s3.py",
        "if size != plan.ranges[-1][1])",
        "if size)",
        CONTRACT + "label_is_never",
    ),
    Mutant(
        LOSING,
        "resumes an upload of other content with the same part sizes",
        "node/objectstore/s3.py",
        "    return all(parts[number].tag == ",
        "    return any(parts[number].tag == ",
        CONTRACT + "garage",
    ),
    Mutant(
        LOSING,
        "does not check a condition that the store ignores",
        "node/objectstore/bucket.py",
        "        if not self.enforces_conditions:\n",
        "        if False:\n",
        CONTRACT + "garage",
    ),
    Mutant(
        LOSING,
        "replaces an object that it could not copy",
        "node/backup/bucket_copy.py",
        "        if existing is not None and not self._keep(existing):\n",
        "        if existing is not None and self._keep(existing) is None:\n",
        CONTRACT + "archived",
    ),
    Mutant(
        LOSING,
        "takes an object that was dropped from a long listing for absent",
        "node/copying/bucket_jobs/listing.py",
        "(self._has_ended and key > self._forgotten)",
        "self._has_ended",
        "-x tests/node/objectstore/test_bucket_readers.py -k never_hides",
    ),
)
