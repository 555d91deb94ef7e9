"""The command `spore`: its subcommands in their groups, and the one place where errors are told."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import click

from node.cli.cmd.adopt import adopt
from node.cli.cmd.broadcast import broadcast
from node.cli.cmd.certs import issuer, renew, rotate
from node.cli.cmd.completion import ARTIFACT, NODE, PATH_TEXT, completion
from node.cli.cmd.drain import drain, remove
from node.cli.cmd.find import find
from node.cli.cmd.get import get
from node.cli.cmd.ls import events, ls, risk, versions, where
from node.cli.cmd.mirror import fetch, mirror, mirrors, send
from node.cli.cmd.plan import age, pin, plan, recommend, unpin
from node.cli.cmd.put import put
from node.cli.cmd.rm import rm
from node.cli.cmd.safe import safe
from node.cli.cmd.service import service
from node.cli.cmd.setup import agent, check, init, join, revoke, token
from node.cli.cmd.simulate import demo, simulate
from node.cli.cmd.status import peers, status
from node.cli.cmd.sync import lend, limit, sync
from node.cli.cmd.transfer import transfer
from node.cli.cmd.ui import ui
from node.cli.cmd.undelete import undelete
from node.cli.cmd.wait import flush, verify, wait
from node.cli.options import default_folder, wide_option
from node.ipc.address import FOLDER_VARIABLE
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError

GROUPS = {
    "Every day": (status, ui, put, get, ls, where, versions, find, wait, risk, safe, rm),
    "Moving": (sync, transfer, mirror, mirrors, fetch, send, broadcast, pin, unpin, plan, age, limit, lend),
    "Fleet": (
        init, token, join, agent, service, completion, check, peers, drain, remove, revoke, issuer, renew, rotate,
        simulate, demo,
    ),
    "Repair": (recommend, events, undelete, flush, verify, adopt),
}  # fmt: skip
WITH_TABLES = (
    status, put, ls, where, versions, find, risk, safe, rm, sync, mirrors, broadcast, plan, age, limit, peers, simulate,
    recommend, flush, verify, adopt, transfer, undelete,
)  # fmt: skip
# What Tab offers: for the arguments of any command by their names, and for single options.
COMPLETED = {
    **dict.fromkeys(("name", "glob"), ARTIFACT),
    **dict.fromkeys(("node", "sync --to", "pin --node", "unpin --node"), NODE),
    **dict.fromkeys(("files", "places", "local", "runs", "left"), PATH_TEXT),
    **dict.fromkeys(("get --output", "transfer --report", "transfer --retry"), PATH_TEXT),
}
OLDER = r"there is no command '\w+'|\w+ takes no '\w+'"  # so an agent refuses what came after its release


class Spore(click.Group):
    """A group that ends every failure in one sentence, never in a traceback (but see `--debug`)."""

    debug = False

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # as they were added, not by alphabet

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        longest = max(map(len, self.commands))
        space = formatter.width - longest - 4  # behind the name, and the spaces around it
        for title, commands in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(f"{each.name:{longest}}", each.get_short_help_str(space)) for each in commands])

    def main(self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any) -> NoReturn:  # type: ignore[override]  # click's own `main` has four overloads; we only ever exit
        extra["standalone_mode"] = False
        self.debug = False
        sys.exit(self._guarded(args, prog_name or "spore", extra))

    def _guarded(self, args: Sequence[str] | None, prog_name: str, extra: dict[str, Any]) -> int:
        try:
            result = super().main(args, prog_name, **extra)
            sys.stdout.flush()
            return result if isinstance(result, int) else 0
        except click.exceptions.NoArgsIsHelpError as error:
            _tell_alone(error.ctx)
            return EXIT_USAGE
        except click.UsageError as error:
            command = error.ctx.command_path if error.ctx else self._asked_for(args, prog_name)
            return _tell(f"{error.format_message().rstrip('.?')}; see `{command} --help`", EXIT_USAGE)
        except click.ClickException as error:
            return _tell(error.format_message(), error.exit_code)
        except CommandError as error:
            return _tell(_sentence_of(error), error.exit_code)
        except BrokenPipeError:
            # Whoever read our output has seen enough (`spore ls | head`); nothing may be flushed into it at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return EXIT_NOT_ACHIEVED
        except (KeyboardInterrupt, click.Abort):
            return _tell("interrupted; what was accepted before stays accepted", EXIT_NOT_ACHIEVED)
        except Exception as error:
            if self.debug:
                raise
            what = f"{type(error).__name__}: {error}"
            return _tell(f"this failed unexpectedly ({what}); run it as `spore --debug …` and report what it prints", 1)

    def _asked_for(self, args: Sequence[str] | None, prog_name: str) -> str:
        """The command in the arguments, for errors that click raises without saying where."""
        given = sys.argv[1:] if args is None else args
        return " ".join([prog_name, *[word for word in given if word in self.commands][:1]])


def _tell_alone(ctx: click.Context) -> None:
    """`spore` without a command: whether all is well, and a help so short that this stays on the screen."""
    from node.cli.cmd.summary import verdict

    formatter = ctx.make_formatter()
    for line in verdict(Path(os.environ.get(FOLDER_VARIABLE) or default_folder())):
        formatter.write(click.wrap_text(line.strip(), formatter.width, " " * (line[0] == " ") * 2, "    ") + "\n")
    formatter.write_paragraph()
    ctx.command.format_usage(ctx, formatter)
    with formatter.indentation():
        formatter.write_dl([(title, " ".join(f"{each.name}" for each in its)) for title, its in GROUPS.items()])
    formatter.write_text("`spore --help` says what each does, `spore COMMAND --help` how.")
    click.echo(formatter.getvalue(), err=True, nl=False)


def _sentence_of(problem: CommandError) -> str:
    if older := re.match(OLDER, problem.message):
        return f"the agent that runs is too old for this ({older[0]}); upgrade it, and restart it"
    return problem.message


def _tell(message: str, exit_code: int) -> int:
    click.echo(f"spore: {' '.join(message.split())}", err=True)
    return exit_code


def _debug(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    if isinstance(ctx.command, Spore):
        ctx.command.debug = value


@click.group(cls=Spore, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(package_name="spore-agent", prog_name="spore")
@click.option("--debug", is_flag=True, expose_value=False, callback=_debug, help="Show tracebacks.")
def spore() -> None:
    """Keep training artifacts alive on a fleet: what appears on one node is safe on others at once."""


def _add(command: click.Command) -> None:
    for parameter in command.params:
        key = f"{parameter.name}" if isinstance(parameter, click.Argument) else f"{command.name} --{parameter.name}"
        parameter.type = COMPLETED.get(key, parameter.type)
    spore.add_command(wide_option(command) if command in WITH_TABLES else command)


for _commands in GROUPS.values():
    for _command in _commands:
        _add(_command)
