"""`spore transfer`: copy many files to or from a bucket."""

from functools import partial
from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, command
lazy from node.cli.views.transfer import print_report
lazy from node.commands.workflows.bucket_transfer import Options, run_transfer


# JSON: TransferReport
# JSON with `--dry-run`: TransferEstimate
@command("spore transfer data s3://bucket/data", "spore transfer s3://bucket/data data --nodes 'gpu-*'", wide=True)
@click.argument("places", metavar="SRC DEST", nargs=-1)
@click.option("--nodes", metavar="GLOB", multiple=True, help="Share the work among these nodes (repeatable).")
@click.option("--artifacts", is_flag=True, help="Treat SRC as a glob of artifact names.")
@click.option("--match", metavar="REGEX", default="", help="Copy only names that contain a match of REGEX.")
@click.option("--dry-run", "dry", is_flag=True, help="Estimate size, time and cost without copying.")
@click.option("--report", metavar="FILE|URL", help="Write the report, result_all.json, to this location.")
@click.option("--retry", metavar="FILE|URL", help="Retry the failures in this report, instead of SRC DEST.")
@click.option("--overwrite", is_flag=True, help="Do not keep the files that a download replaces.")
@click.option("--shared", is_flag=True, help="Treat the directory as shared by all nodes, if that is not detected.")
@click.option("--background", is_flag=True, help="Exit immediately while the nodes continue.")
@click.option("--limit", metavar="RATE", help="Rate limit per node, such as 50 (MB/s) or '400 Mbit/s'.")
@click.option("--streams", metavar="N", type=click.IntRange(1, 32), help="Concurrent parts (default: adaptive).")
@click.option("--patience", metavar="S", type=SECONDS, default=60.0, help="Object store timeout (default: 60).")
@click.option("--endpoint", metavar="URL", default="", help="The object store's endpoint (default: the provider's).")
@click.option("--region", metavar="NAME", default="", help="The bucket's region.")
@click.option("--profile", metavar="NAME", default="", help="The credentials profile in ~/.aws.")
@click.option("--addressing", type=click.Choice(["path", "virtual"]), help="Where S3 URLs have the bucket's name.")
@click.option("--storage-class", metavar="NAME", default="", help="The storage class of uploaded objects.")
@click.option("--encryption", type=click.Choice(["aes256", "aws:kms"], False), help="S3's server-side encryption.")
@click.option("--kms-key", metavar="ID", default="", help="The KMS key that encrypts uploaded objects.")
@click.option("--requester-pays", is_flag=True, help="Accept the charges of a requester-pays bucket.")
@click.option("--anonymous", is_flag=True, help="Access a public bucket without credentials.")
def transfer(directory: Path, as_json: bool, **options: Any) -> None:
    """Copy many files to or from a bucket.

    One side is an s3://, gs:// or az:// URL, and the other is a directory or a file. Files that are identical at the
    destination are skipped, and nothing is deleted. Running the command again resumes an interrupted transfer.
    """
    run_transfer(Options(directory=directory, as_json=as_json, print_report=partial(print_report, as_json), **options))
