"""The command transfer: its options. The work is imported when it is run."""

from __future__ import annotations

from typing import Any

import click

from node.cli.options import SECONDS, folder_option, json_option


@click.command()
@click.argument("places", metavar="SRC DEST", nargs=-1)
@click.option("--nodes", metavar="GLOB", multiple=True, help="These nodes share the work (may be repeated).")
@click.option("--artifacts", is_flag=True, help="SRC is a glob of artifacts' names.")
@click.option("--match", metavar="REGEX", default="", help="Only names in which this is found.")
@click.option("--dry-run", "dry", is_flag=True, help="Move nothing; say how much, how long, and what it costs.")
@click.option("--report", metavar="FILE|URL", help="Write result_all.json there.")
@click.option("--retry", metavar="FILE|URL", help="Move what has failed in this report; no SRC and DEST.")
@click.option("--overwrite", is_flag=True, help="Do not keep the files that a download replaces.")
@click.option("--shared", is_flag=True, help="All nodes see one folder, on a file system that does not show it.")
@click.option("--background", is_flag=True, help="End at once; the nodes go on.")
@click.option("--limit", metavar="RATE", help="Each node sends at most this: 50 (MB/s), or '400 Mbit/s'.")
@click.option("--streams", metavar="N", type=click.IntRange(1, 32), default=8, help="Parts at once (8).")
@click.option("--patience", metavar="S", type=SECONDS, default=60.0, help="Wait so long for a silent store (60).")
@click.option("--endpoint", metavar="URL", default="", help="The store's server, if it is not its provider's.")
@click.option("--region", metavar="NAME", default="", help="The bucket's region.")
@click.option("--profile", metavar="NAME", default="", help="A profile in ~/.aws.")
@click.option("--anonymous", is_flag=True, help="Use no credentials: the bucket is public.")
@folder_option
@json_option
def transfer(**options: Any) -> None:
    """Move many files to or from a bucket.

    One side is s3://, gs:// or az://, the other a folder or a file. What is there already is not moved again, and
    nothing is deleted. Run again, it goes on where it was cut off.
    """
    from node.cli.cmd.transfer_impl import Options, run_transfer

    run_transfer(Options(**options))
