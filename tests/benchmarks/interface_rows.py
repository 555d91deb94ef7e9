"""The rows of `bench_interfaces`: each is one feature, called through one interface, in one scene.

A row's text may use `{source}`, the names of its scene, `{out}` for a path that does not exist yet, and `{n}` for a
number that differs in each round.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.benchmarks import interface_scenes as scenes
from tests.benchmarks.interface_scenes import PLAYER, TRAINER, Stage

ONE = 2  # the growth that is allowed for an operation on one name or one change
ALL = 10  # and for one that must handle all the data

Step = Callable[[Stage], object]


@dataclass(frozen=True, slots=True)
class Row:
    interface: str
    text: str  # a command line, a Python statement, a request, or the description of `step`
    allowed: int = ONE
    node: str = TRAINER
    before: Step | None = None  # is not measured
    step: Step | None = None
    codes: tuple[int, ...] = (0,)  # the exit codes of a command that has done its work
    agents: tuple[str, ...] = (TRAINER, PLAYER)  # whose costs count


cli = partial(Row, "cli")
python = partial(Row, "python")
dashboard = partial(Row, "dashboard")  # a method and a path, or the JSON of a request to /api/ask


def files(text: str, step: Step, before: Step | None = None) -> Row:
    return Row("files", text, before=before, step=step)


def _restart_and_play(stage: Stage) -> None:
    scenes.restart_player(stage)
    scenes.deliver_games(stage)


def _restart_and_write(stage: Stage) -> None:
    scenes.restart_player(stage)
    scenes.deliver_files(stage)


ROWS = {
    "artifacts": [
        cli("status"),
        cli("doctor", codes=(0, 1)),
        cli("ls", ALL),
        cli("ls {name}"),
        cli("where {name}"),
        cli("versions {name}"),
        cli("plan {name}"),
        cli("get {name} -o {out}"),
        cli("get --newest 'sgf/*' -o {out}"),
        cli("wait {name} --copies 1", node=PLAYER),
        cli("sync {name}"),
        cli("sync", ALL),
        cli("safe", node=PLAYER),
        cli("flush", node=PLAYER),
        cli("risk", node=PLAYER),
        cli("risk --cluster"),
        cli("age", ALL),
        cli("recommend", codes=(0, 1)),
        cli("du", ALL),
        cli("verify", ALL),
        cli("pin {new}", before=scenes.add_name),
        cli("broadcast {new}", before=scenes.add_name),
        cli("rm {new} --yes", before=scenes.add_name),
        python("spore.status()"),
        python("spore.ls()", ALL),
        python("spore.where('{name}')"),
        python("assert spore.newest('sgf/*')"),
        python("spore.arrival('sgf/*')"),
        python("spore.read('{name}')"),
        python("spore.put(b'{n}', kind='file', name='bytes-{n}', wait=1)", node=PLAYER),
        python("spore.wait('{name}', 1)", node=PLAYER),
        python("spore.sync(['{name}'])"),
        python("spore.risk(cluster=True)"),
        python("assert spore.safe()", node=PLAYER),
        dashboard("GET /api/stream"),
        dashboard("GET /api/nodes"),
        dashboard("POST /api/check", node=PLAYER),
        dashboard('{{"do": "browse"}}'),
        dashboard('{{"do": "browse", "glob": "{name}"}}'),
        dashboard('{{"do": "where", "name": "{name}"}}'),
        dashboard('{{"do": "versions", "name": "{name}"}}'),
        files("ten new files reach the trainer", scenes.deliver_files),
        files("the trainer reads ten files", scenes.read_files),
        files("a new model reaches the player", scenes.promote),
        Row("files", "the player restarts, and ten files arrive", ALL, step=_restart_and_write),
    ],
    "watch": [
        cli("watch", node=PLAYER),
        cli("restore source --list"),
        cli("restore source {out}", ALL),
        cli("restore source {out} --only {file}"),
        cli("safe", node=PLAYER),
        cli("watch {source} --wait", ALL, PLAYER, scenes.change_files),
        python("spore.ranges.Reader('watch/source').read([('{file}', 0, 100)])"),
        dashboard("GET /api/stream"),
        files("ten new files are durable", scenes.deliver_to_watch),
    ],
    "directory": [
        cli("get file/source -o {out}", ALL),
        cli("get file/source/{file} -o {out}"),
        cli("put {source} --wait 1", ALL, PLAYER, scenes.change_files),
        python("spore.read('file/source/{file}')", before=scenes.await_assembly),
        python("spore.put('{source}', wait=1)", ALL, PLAYER, scenes.change_files),
        files("ten new files reach the plain directories", scenes.deliver_to_directory, scenes.await_assembly),
    ],
    "mirror": [
        cli("mirror {source}/ trainer:copy --once", ALL, PLAYER, scenes.change_files),
        cli("send {source} --to trainer:sent-{n}", ALL, PLAYER),
        cli("fetch trainer:copy {out}", ALL, PLAYER),
        cli("fetch trainer:copy/{file} {out}", node=PLAYER),
    ],
    "nested": [
        cli("put {tree} --wait 1", ALL, PLAYER, scenes.add_nested_tree),
        cli("watch {tree} --wait", ALL, PLAYER, scenes.add_nested_tree),
    ],
    "large": [
        cli("get file/source -o {out}", ALL),
        python("spore.get('file/source', '{out}')", ALL),
        python("spore.ranges.Reader('file/source').read([('', 0, 4096)])"),
        cli("safe", node=PLAYER),
        cli("put {source} --wait 1", ALL, PLAYER, scenes.rewrite_large_file),
    ],
    "database": [
        cli("status", node=PLAYER),
        cli("versions {name}"),
        cli("wait {name} --copies 1", node=PLAYER),
        cli("safe", node=PLAYER),
        cli("find {id}"),
        cli("find --count", ALL),
        cli("get {name} -o {out}", ALL),
        python("assert spore.find({id})"),
        files("ten games reach the trainer", scenes.deliver_games),
        files("a query in WAL mode, while games arrive", scenes.query_while_games_arrive, scenes.switch_replica_to_wal),
        Row("files", "the trainer gets ten games after the player restarts", step=_restart_and_play, agents=(TRAINER,)),
    ],
    "old": [
        cli("status"),
        cli("doctor", codes=(0, 1)),
        cli("peers"),
        cli("events"),
        cli("token"),
        cli("config show"),
        cli("reload"),
        cli("runs", ALL),
        cli("runs own"),
        cli("logs own"),
        cli("restore own {out}"),
        cli("run --name more-{n} --dir {out} -- sh -c '{script}' {out}", node=PLAYER),
        cli("versions model/models/best.pth"),
        cli("safe", node=PLAYER),
        cli("risk --cluster"),
        cli("du", ALL),
        cli("undelete --list sgf/player/sgf/old-7.sgf"),
        cli("undelete {new}", before=scenes.add_deleted_name),
        cli("rm {new} --purge --yes", before=scenes.add_name),
        python("spore.status()"),
        python("assert spore.newest('model/*')"),
        dashboard("GET /api/stream"),
        dashboard("GET /api/run?name=own"),
        files("ten new files reach the trainer", scenes.deliver_files),
        files("a new model reaches the player", scenes.promote),
    ],
}
