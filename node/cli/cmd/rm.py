"""`spore rm`: delete one name, one version, or all names that a glob or a prefix selects."""

import sys
from collections.abc import Container
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import click

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import (
    LISTED_MAX,
    Fields,
    abridged,
    counted,
    in_bytes,
    in_time,
    plain,
    print_json,
    print_note,
    print_plain,
    print_result,
    print_table,
    print_to_stderr,
    short,
)
from node.cli.options import SECONDS, command, may_prompt, require_yes
from node.cli.stores import to_option, typed
from node.cli.views.artifacts import print_conflict_copies
from node.commands.workflows.errors import row_code
from node.commands.workflows.removal import (
    purge,
    remove_listed,
    select_expired,
    select_matches,
    select_named,
    select_purged,
    select_version,
)
from node.commands.workflows.resolution import MISSING, resolve
from protocol import shell
from protocol.errors import Code
lazy from node.commands.workflows.run_removal import ClusterRuns, matching, remove_each
lazy from node.run.agent.stored_runs import stored_runs
lazy from protocol.retention.cleanup import Request

IN_TRASH = "deleted saves take space in the trash; --purge frees it at once"
NOT_DELETED = "nothing was deleted"
WATCHED = "watch/"
NOT_PURGED = (
    "Copies can remain in watched and restored directories, conflict copies, mirrors, a bucket's soft deletion, and "
    "for content up to 64 KiB in its writer's WAL. Replace a leaked secret."
)
SHOWN_MAX = 10  # names in the confirmation prompt


@dataclass(frozen=True, slots=True)
class _Options:
    dry_run: bool
    yes: bool
    as_json: bool

    @property
    def asks(self) -> bool:
        """Whether to prompt before deleting."""
        return not self.yes and may_prompt()

    @property
    def is_unattended(self) -> bool:
        """Whether a script runs the command without --yes."""
        return not (self.yes or may_prompt())


# JSON: Removed
# JSON with `GLOB`: RemovedMany
# JSON with `--purge`: Purged
# JSON with `--dry-run`: RemovalPreview
# JSON with `--history`: list[RemovedRun]
# JSON with `--finished`: list[RemovedRun]
# JSON with `--to`: list[RemovedRun]
@command(
    "spore rm model/old.pth",
    "spore rm 'game/*' --expire 30d --dry-run",
    "spore rm run7 --history",
    "spore rm 'sweep-*' --finished --older-than 30d",
    wide=True,
)
@click.argument("name")
@click.option(
    "--expire", metavar="AGE", type=SECONDS, default=None, help="Delete the matches of NAME that are older than AGE."
)
@click.option("--version", metavar="V", help="Delete only this version from `spore versions`, or `newest`.")
@click.option("--history", is_flag=True, help="Delete only the older saves of the runs that match NAME.")
@click.option("--finished", is_flag=True, help="Select the finished runs that match NAME.")
@click.option("--older-than", metavar="AGE", type=SECONDS, help="With --finished, only those that ended AGE ago.")
@to_option
@click.option("--purge", "purges", is_flag=True, help="Also erase it from the trash and the backups. There is no undo.")
@click.option("--run-inputs", is_flag=True, help="With --purge: erase a watched directory although runs need it.")
@click.option("--dry-run", "-n", is_flag=True, help="List what would be deleted, and delete nothing.")
@click.option("--yes", "-y", is_flag=True, help="Do not prompt. Scripts need this to delete a whole kind.")
def rm(
    name: str,
    expire: float | None,
    version: str | None,
    history: bool,
    finished: bool,
    older_than: float | None,
    to: str | None,
    purges: bool,
    run_inputs: bool,
    dry_run: bool,
    yes: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Delete artifacts on every node.

    NAME is a name, a glob (quote it) or a prefix that ends in a slash. With --expire, NAME is a glob, and names with a
    version newer than AGE are kept. `spore undelete` restores deleted data for 24 hours, except a multi-host
    checkpoint that is deleted without its run. For a local path or the end of a name, the command shows the full name
    and asks first. --purge also accepts a name that is deleted already, and exits 1 if copies may remain. With
    --history, it empties the run's trash, and a cluster's backups keep their grace period.
    """
    if version and expire is not None:
        raise CommandError("--expire deletes whole names and cannot be combined with --version", EXIT_USAGE)
    if purges and (version or expire is not None):
        raise CommandError("--purge erases whole names and cannot be combined with --version or --expire", EXIT_USAGE)
    if older_than is not None and not finished:
        raise CommandError("only finished runs are selected by age; add --finished", EXIT_USAGE)
    save = (version or "").lower()
    options = _Options(dry_run, yes, as_json)
    if history or finished or to is not None or "/" in save:  # only the id of a run's snapshot has a slash
        if expire is not None or version == "":  # an unset variable must not select the whole run
            raise CommandError("runs take neither --expire (see --older-than) nor an empty --version", EXIT_USAGE)
        request = Request(history or save != "", save, finished, older_than or 0.0, purges, dry_run)
        _remove_runs(directory, to, name, request, options)
        return
    with Client(directory) as client:
        if purges:
            _purge(client, name, run_inputs, options)
            return
        if expire is not None:
            _expire(client, name, expire, options)
            return
        remove = partial(_remove_version, client, version) if version else partial(_remove, client)
        try:
            remove(name, options)
        except CommandError as error:
            if error.code not in MISSING or not (dry_run or isinstance(error, AgentResponseError)):
                raise
            remove(_meant(directory, name, error, options), options)


def _remove_runs(directory: Path, to: str | None, pattern: str, request: Request, options: _Options) -> None:
    """Apply a request to the runs that match a pattern. After a prompt, only what it has shown is deleted."""
    if to != typed(to):  # the user may have forgotten the variable, and mean a cluster
        print_note(f"using the runs in {to}, because SPORE_TO is set")
    with closing(ClusterRuns(directory, request.purge)) if to is None else stored_runs(directory, to) as runs:
        names = matching(runs.names, pattern)
        if not (options.dry_run or options.yes):
            if not options.asks:
                message = "this deletes saves; add --yes, or --dry-run to list them"
                raise CommandError(message, code=Code.INVALID_REQUEST)
            preview = replace(request, dry_run=True)
            rows = remove_each(runs.remove, names, preview)
            require_yes(f"{_runs_text(rows, preview)}\nGo on?", NOT_DELETED)
            names = [row["name"] for row in rows]
            again = remove_each(runs.remove, names, preview)
            if [row["snapshots"] for row in again] != [row["snapshots"] for row in rows]:
                raise CommandError("a run has changed meanwhile; nothing was deleted", code=Code.CONFLICT)
        rows = remove_each(runs.remove, names, request)
    print_json(rows) if options.as_json else print(_runs_text(rows, request))
    for row in rows:
        if row["remaining"]:
            code = row_code(row["remaining"][0], Code.CONFLICT)
            raise CommandError(f"{row['name']} was not cleaned up completely", code=code)


def _runs_text(rows: list[Fields], request: Request) -> str:
    verb = "would delete" if request.dry_run else "deleted"
    noun = "older snapshot" if request.history else "snapshot"
    lines = []
    for row in rows:
        lines += [f"{row['name']}: {verb} {counted(len(row['snapshots']), noun)}"]
        lines += [f"  {snapshot}  {checkpoint}" for snapshot, checkpoint in row["snapshots"].items()]
        lines += [f"  {snapshot}  stays: {why}" for snapshot, why in row["kept"].items()]
        lines += [f"  {each['name']} remains: {each['why']}" for each in row["remaining"]]
    note = "--purge includes the trash, and cannot be undone" if request.purge else IN_TRASH
    return "\n".join(map(plain, [*lines, note])) if rows else "these options select no run; nothing was deleted"


def _purge(client: Client, pattern: str, run_inputs: bool, options: _Options) -> None:
    live, names = select_purged(client, pattern)
    listed = "".join(f"would erase {plain(name)}\n" for name in names)
    if options.dry_run:
        click.echo(listed, err=options.as_json, nl=False)
        _print_dry_run(live, options)
        return
    if options.asks:
        require_yes(f"{listed}Erase all versions on every node and in the backups? This cannot be undone.", NOT_DELETED)
    elif not options.yes:
        raise CommandError("--purge cannot be undone; add --yes", code=Code.INVALID_REQUEST)
    facts = purge(client, live, names, run_inputs)
    print_result(facts, options.as_json, f"{counted(len(facts['purged']), 'name')} purged. {NOT_PURGED}")
    problems = [f"{row['name']} was not deleted: {row['why']}" for row in facts["refused"]]
    problems += [f"{row['name']} may still have copies: {row['why']}" for row in facts["remaining"]]
    for problem in problems:
        print_note(problem)
    if problems:
        message = "copies may remain; a node erases a purged name when it learns of the purge"
        raise CommandError(message, code=row_code([*facts["refused"], *facts["remaining"]][0], Code.CONFLICT))


def _meant(directory: Path, text: str, error: CommandError, options: _Options) -> str:
    """Return the full name for a path or a suffix, once the user has agreed to it. Raises CommandError.

    `--yes` covers a path, which identifies one artifact. It does not cover a suffix, which is only a guess.
    """
    found = resolve(directory, text)
    if found.name in ("", text):
        raise CommandError(found.message, error.exit_code, code=error.code) if found.message else error
    print_note(f"{text} is {found.name}")
    if options.asks and not options.dry_run:
        require_yes(f"Delete {plain(found.name)} on every node, including the original files?", NOT_DELETED)
    elif not (options.dry_run or (options.yes and found.match == "path")):
        remove = shell.command("spore", "rm", found.name)
        message = f"nothing was deleted; give the full name: `{remove}`"
        raise CommandError(message, code=Code.NOT_FOUND)
    return found.name


def _remove(client: Client, name: str, options: _Options) -> None:
    """Delete by exact name, which takes precedence over a glob or a prefix."""
    if options.dry_run:
        if not (selected := list(client.rows("matching", pattern=name))):
            raise CommandError(f"no artifact matches {name}; `spore ls` lists the artifacts", code=Code.NOT_FOUND)
        _print_dry_run(selected, options)
        return
    streams = _watched(select_named(client, name)) if name.startswith(WATCHED) else []
    _require_consent(streams, options)
    if streams and options.asks:
        _confirm(streams)
    try:
        facts = client.ask("rm", name=name)
    except AgentResponseError as refusal:
        _remove_selected(client, name, refusal, options)
        return
    if options.as_json:
        print_json(facts)
    else:
        print_plain(f"{facts['name']} is deleted; each node removes its copy when it learns of the deletion")
        print_conflict_copies(facts["set_apart"])
        _print_undo_hint(name)


def _watched(selected: list[Fields]) -> list[Fields]:
    return [row for row in selected if row.get("stream") and row["name"].startswith(WATCHED)]


def _require_consent(selected: list[Fields], options: _Options) -> None:
    """Refuse to delete a watched directory's history from a script that lacks --yes."""
    watched = _watched(selected)
    if watched and options.is_unattended:
        message = f"this deletes all snapshots of {watched[0]['name']}; add --yes"
        raise CommandError(message, code=Code.INVALID_REQUEST)


def _remove_selected(client: Client, pattern: str, refusal: AgentResponseError, options: _Options) -> None:
    """Delete the artifacts that a glob or a prefix selects. If there are none, raise the exact name's error."""
    if not (selected := select_matches(client, pattern)):
        raise refusal
    count = counted(len(selected), "artifact")
    whole_kind = not pattern.partition("/")[2].strip("*?/")  # "model/$UNSET" also expands to this
    if whole_kind and options.is_unattended:
        message = f"{pattern} selects a whole kind or more; to delete {count}, add --yes"
        raise CommandError(message, code=Code.INVALID_REQUEST)
    bare_prefix = selected[0]["match"] == "prefix" and not pattern.endswith("/")
    if bare_prefix and options.is_unattended:
        message = f"there is no artifact {pattern}; to delete the {count} below it, add a slash or --yes"
        raise CommandError(message, code=Code.NOT_FOUND)
    _require_consent(selected, options)
    if options.asks and (whole_kind or bare_prefix or len(selected) > 1 or _watched(selected)):
        _confirm(selected)
    _report(remove_listed(client, selected), "", pattern, options)


def _expire(client: Client, glob: str, older_seconds: float, options: _Options) -> None:
    age = f" older than {in_time(older_seconds)}"
    if not (options.dry_run or options.asks):
        _report(client.ask("expire", glob=glob, older_seconds=older_seconds), age, glob, options)
        return
    selected, kept = select_expired(client, glob, older_seconds)
    if options.dry_run:
        if not options.as_json:
            _print_kept(kept)
        _print_dry_run(selected, options)
        return
    if selected:  # ask even for one name, because the user may have omitted the unit of the age
        _confirm(selected, age)
    _report(remove_listed(client, selected) | ({"kept": kept} if kept else {}), age, glob, options)


def _roll_back(client: Client, pattern: str, selected: list[Fields], options: _Options) -> None:
    """Delete the newest version of each match, such as a model and its checksum, if all have an earlier one.

    A symlink to another match follows its target, and needs no earlier version of its own.
    """
    versions = {row["name"]: client.ask("versions", name=row["name"]) for row in selected}
    links = {link for kept in versions.values() for link in kept[0].get("links", ())}
    files = [row for row in selected if row["name"] not in links]
    for row in files:
        if all(kept["digest"] == row["digest"] for kept in versions[row["name"]]):
            raise CommandError(f"{row['name']} has no earlier version; nothing was deleted", EXIT_USAGE)
    if len(selected) > 1 and not (options.yes or options.dry_run):
        raise CommandError(f"{pattern} selects {_summary(selected)}; add --yes, or --dry-run to list them", EXIT_USAGE)
    for row in files:
        _remove_one_version(client, row["digest"], row["name"], options, links | versions.keys())


def _remove_version(client: Client, version: str, name: str, options: _Options) -> None:
    if version == "newest" and (selected := list(client.rows("matching", pattern=name))):
        _roll_back(client, name, selected, options)
    else:
        _remove_one_version(client, version, name, options, ())


def _remove_one_version(client: Client, version: str, name: str, options: _Options, batch: Container[str]) -> None:
    """Delete a version, and name the other artifacts with its content. The command also rolls back those in `batch`."""
    if options.dry_run:
        row = select_version(client, name, version)
        for link in row.get("links", ()):
            click.echo(plain(f"would roll back the symlink {link}"), err=options.as_json)
        _print_dry_run([row], options)
        return
    facts = client.ask("rm", name=name, version=version)
    if options.as_json:
        print_json(facts)
    else:
        print_plain(f"version {short(facts['digest'])} of {name} is removed; the newest is {short(facts['newest'])}")
        for link in facts.get("links", ()):
            print_plain(f"the symlink {link} is rolled back with it")
    for other in facts.get("same_content", ()):
        if other not in batch:
            roll_back = shell.command("spore", "rm", other, "--version", "newest")
            remedy = f"replace it, or, if it has an earlier version, run `{roll_back}`"
            print_to_stderr(f"warning: {other} still has the removed content; {remedy}")


def _shown(row: Fields) -> str:
    return plain(row["name"] + "/" * row["folder"])


def _summary(selected: list[Fields]) -> str:
    return f"{counted(len(selected), 'artifact')} ({in_bytes(sum(row['size'] for row in selected))})"


def _confirm(selected: list[Fields], age: str = "") -> None:
    names = [f"  {_shown(row)}" for row in selected]
    lines = abridged(names, "  and {:,} more; --dry-run lists them all", SHOWN_MAX)
    if _watched(selected):
        lines.append("All snapshots of a watched directory are deleted. The directory itself stays.")
    question = f"Delete {_summary(selected)}{age} on every node, including the original files?"
    require_yes("\n".join([*lines, question]), NOT_DELETED)


def _print_dry_run(selected: list[Fields], options: _Options) -> None:
    if options.as_json:
        artifacts = [{key: row[key] for key in ("name", "digest", "size")} for row in selected]
        print_json({"dry_run": True, "would_remove": artifacts})
        return
    for row in selected:
        print(f"would delete {_shown(row)} ({in_bytes(row['size'])}, version {short(row['digest'])})")
    print(f"dry run: {_summary(selected)} would be deleted; nothing was deleted")


def _report(facts: Fields, age: str, pattern: str, options: _Options) -> None:
    if options.as_json:
        print_json(facts)
    else:
        print(f"{counted(facts['removed'], 'artifact')}{age} deleted, on every node")
        _print_kept(facts.get("kept", []))
        if facts["removed"]:
            _print_undo_hint(pattern)
        if facts["refused"]:
            print_table(["kept", "why"], [(kept["name"], kept["why"]) for kept in facts["refused"][:LISTED_MAX]])
    if facts["refused"]:
        message = f"{counted(len(facts['refused']), 'artifact')} could not be deleted"
        raise CommandError(message, code=row_code(facts["refused"][0], Code.CONFLICT))


def _print_kept(names: list[str]) -> None:
    for name in names[:LISTED_MAX]:
        print_plain(f"kept {name}, the newest checkpoint of its series; `spore rm` without --expire deletes it")
    if len(names) > LISTED_MAX:
        print(f"kept {counted(len(names) - LISTED_MAX, 'more newest checkpoint')}")


def _print_undo_hint(pattern: str) -> None:
    """Print how to undo the deletion. Only on a terminal, so that the output for scripts stays the same."""
    if sys.stdout.isatty():
        print("to undo this within 24 hours, if the disks have space:", shell.command("spore", "undelete", pattern))
