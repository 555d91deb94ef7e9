"""The `spore` command group, its help, and the handler that turns every failure into a message and an exit code."""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any, NoReturn

import click

from node.base.ipc.address import implied_folder
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, AgentResponseError, CommandError
from node.base.render.text import plain, print_note
from node.cli.cmd.completion import ARTIFACT, NODE, PATH_TEXT
from protocol import shell
from protocol.errors import Code
from storage import presence
lazy from node.cli.views.summary import health_lines
lazy from node.peers.pki.load_node import why_cannot_start

# The sections of `spore --help-all`. Each command is defined in the module of its name in `node.cli.cmd`.
GROUPS = {
    "Training": ("run", "runs", "logs", "restore"),
    "Everyday": ("status", "put", "get", "ls", "watch", "safe", "ui", "doctor"),
    "Setup": ("init", "invite", "join", "start"),
    "Artifacts": ("where", "risk", "wait", "flush", "versions", "find", "rm", "undelete", "unwatch"),
    "Copying": ("sync", "broadcast", "transfer", "mirror", "mirrors", "fetch", "send", "limit", "lend"),
    "Placement": ("plan", "pin", "unpin", "age", "recommend"),
    "Settings": ("token", "config", "check", "completion", "demo"),
    "Agent": ("stop", "restart", "reload", "agent", "service", "leave"),
    "Cluster": ("peers", "drain", "remove", "revoke", "issuer", "renew", "rotate", "simulate"),
    "Repair": ("du", "events", "verify", "adopt"),
}
MAIN_GROUPS = ("Training", "Everyday", "Setup")  # the sections of `spore --help`
ALL_COMMANDS = "spore.all_commands"  # a key of click's `Context.meta`, set by `--help-all`
# Tab completion, by the name of an argument of any command, or by "command --option".
COMPLETED = {
    **dict.fromkeys(("name", "glob"), ARTIFACT),
    **dict.fromkeys(("node", "sync --to", "pin --node", "unpin --node"), NODE),
    **dict.fromkeys(("files", "places", "local", "runs", "left"), PATH_TEXT),
    **dict.fromkeys(("get --output", "transfer --report", "transfer --retry"), PATH_TEXT),
}


@cache
def _load(name: str) -> click.Command:
    command: click.Command = getattr(import_module(f"node.cli.cmd.{name}"), name)
    for parameter in command.params:
        key = parameter.name if isinstance(parameter, click.Argument) else f"{name} --{parameter.name}"
        parameter.type = COMPLETED.get(key or "", parameter.type)
    return command


class _Commands(Mapping[str, click.Command]):
    """The commands in the order of `GROUPS`. Each is imported when it is first looked up."""

    names = tuple(chain.from_iterable(GROUPS.values()))

    def __getitem__(self, name: str) -> click.Command:
        if name not in self.names:
            raise KeyError(name)
        return _load(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)


class Spore(click.Group):
    """Reports every failure as one line with an error code. Only `--debug` shows a traceback."""

    debug = False

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # in the order of GROUPS

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        longest = max(map(len, self.commands))
        space = formatter.width - longest - 4  # two spaces on each side of the name
        shows_all = ctx.meta.get(ALL_COMMANDS, False)
        for title in GROUPS if shows_all else MAIN_GROUPS:
            rows = [(f"{name:{longest}}", self.commands[name].get_short_help_str(space)) for name in GROUPS[title]]
            with formatter.section(title):
                formatter.write_dl(rows)
        if not shows_all:
            formatter.write_paragraph()
            formatter.write_text(f"`spore --help-all` lists all {len(self.commands)} commands.")

    def main(self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any) -> NoReturn:  # type: ignore[override]  # click's `main` has overloads that return; this one always exits
        extra["standalone_mode"] = False
        self.debug = False
        sys.exit(self._guarded(args, prog_name or "spore", extra))

    def _guarded(self, args: Sequence[str] | None, prog_name: str, extra: dict[str, Any]) -> int:
        parameters: dict[str, Path] = {}  # `Subcommand.invoke` records the data directory here
        try:
            result = super().main(args, prog_name, obj=parameters, **extra)
            sys.stdout.flush()
            return result if isinstance(result, int) else 0
        except click.exceptions.NoArgsIsHelpError as error:
            _print_overview(error.ctx)
            return EXIT_USAGE
        except click.UsageError as error:
            command = error.ctx.command_path if error.ctx else self._command_path(args, prog_name)
            message = f"{error.format_message().rstrip('.?')}; see `{shell.command(*command.split(), '--help')}`"
            return _fail(message, Code.INVALID_REQUEST, EXIT_USAGE)
        except click.ClickException as error:
            return _fail(error.format_message(), Code.INVALID_REQUEST, error.exit_code)
        except CommandError as error:
            return _fail(_explain(error, parameters.get("directory")), error.code, error.exit_code)
        except BrokenPipeError:
            # The reader has exited, as in `spore ls | head`. Redirect stdout, or the flush at exit would fail too.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return EXIT_NOT_ACHIEVED
        except KeyboardInterrupt, click.Abort:
            return _fail("interrupted; data that was already accepted is kept", Code.CANCELLED)
        except Exception as error:
            if self.debug:
                raise
            what = f"{type(error).__name__}: {error}"
            message = f"this failed unexpectedly ({what}); run it as `spore --debug …` and report what it prints"
            return _fail(message, Code.INTERNAL_ERROR)

    def _command_path(self, args: Sequence[str] | None, prog_name: str) -> str:
        """Return `spore COMMAND` from the arguments, for usage errors that click raises without a context."""
        given = sys.argv[1:] if args is None else args
        return " ".join([prog_name, *[word for word in given if word in self.commands][:1]])


def _print_overview(ctx: click.Context) -> None:
    """Print the node's health, and a list of commands that is short enough to keep it on the screen."""
    formatter = ctx.make_formatter()
    directory = implied_folder()
    for line in map(plain, health_lines(directory)):
        width = sys.maxsize if line.lstrip().startswith("->") else formatter.width  # a newline would split the command
        formatter.write(click.wrap_text(line.strip(), width, " " * (line[0] == " ") * 2, "    ") + "\n")
    formatter.write_paragraph()
    ctx.command.format_usage(ctx, formatter)
    with formatter.indentation():
        formatter.write_dl([(title, " ".join(names)) for title, names in GROUPS.items()])
    formatter.write_text("Run `spore --help` or `spore COMMAND --help` for details.")
    click.echo(formatter.getvalue(), err=True, nl=False)


def _explain(error: CommandError, directory: Path | None) -> str:
    """Return the error's message, with a diagnosis where the CLI can add one."""
    agent_code = error.code if isinstance(error, AgentResponseError) else None
    if agent_code is Code.UNSUPPORTED_REQUEST:
        return f"the running agent is too old for this ({error.message.partition(';')[0]}); upgrade it, and restart it"
    # An agent cannot load its remaining modules after an upgrade.
    if agent_code is Code.INTERNAL_ERROR:
        return f"{error.message}. If you have upgraded spore since the agent started, run `spore restart`"
    if error.code is not Code.NO_AGENT or not directory or not presence.is_dir(directory / "identity"):
        return error.message
    if why := why_cannot_start(directory):
        return f"no agent runs at {directory}, and none can start: {why}"
    return error.message


def _fail(message: str, code: Code, exit_code: int = EXIT_NOT_ACHIEVED) -> int:
    """Print an error as one line without control characters, because its text may come from another node."""
    line = " ".join(message.split())
    print_note(f"{line} [{code}]")
    return exit_code


def _debug(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if isinstance(ctx.command, Spore):
        ctx.command.debug = value


def _print_all_commands(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        ctx.meta[ALL_COMMANDS] = True
        click.echo(ctx.get_help())
        ctx.exit()


@click.group(
    cls=Spore, commands=_Commands(), context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
@click.version_option(package_name="spore-agent", prog_name="spore")
@click.option(
    "--debug", is_flag=True, expose_value=False, callback=_debug, help="Show the traceback of an unexpected error."
)
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_all_commands,
    help="List all commands and exit.",
)
def spore() -> None:
    """Share games and models across a fleet, and continue training runs on any machine.

    A failing command ends its message with an error code, such as [disk_full]: see docs/reference/error-codes.md.
    """
