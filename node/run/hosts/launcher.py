"""Learns this host's place in a job from the launcher's arguments and environment variables.

The sources are torch/distributed/run.py for torchrun, "Output environment variables" in srun(1),
and SkyPilot's "Environment Variables and Secrets".
"""

import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.run.command import shell, slurm
from node.run.command.processes import SHELLS
from protocol.errors import Code
from protocol.shares.records import HOSTS_MAX

RANKS_MAX = 1 << 10  # per host; no machine has that many accelerators
SLURM_STEPS_MAX = 0xFFFFFFF0  # slurm.h: the batch and the interactive step have numbers above this
ALONE = "pass --hosts 1 if this is the only host that saves"

_TORCHRUN_MODULES = ("torch.distributed.run", "torch.distributed.launch")
_FLAGS = ("standalone", "module", "no_python", "run_path", "virtual_local_rank", "use_env", "help")  # have no value
_OPTIONS = ("nnodes", "nproc_per_node", "node_rank", "rdzv_backend", "local_addr", "max_restarts")
_SCRIPT = "training_script"  # the name of torchrun's first positional argument
_LOCAL = (*SHELLS, "torchrun", "exec", "env", "nohup", "time", "uv", "poetry", "pixi", "conda", "mamba", "micromamba")
_NOT_LOCAL = ("ssh", "pdsh", "mpirun", "mpiexec", "echo")  # commands of a script whose arguments do not run here
_SORTING_BACKENDS = ("c10d", "etcd-v2")  # number the hosts by address (elastic/rendezvous/dynamic_rendezvous.py)


@dataclass(frozen=True, slots=True)
class Launch:
    """This process's place in a job. The default is a job with one host."""

    source: str = ""  # the launcher, for messages
    hosts: int = 1
    host: int | None = 0  # None if the launcher numbers the hosts only once they have all started
    address: str = ""  # by which it then sorts them
    certain: bool = True  # the trainer's ranks follow the order of the hosts; a script may start a launcher of its own
    ranks: int = 0  # the trainer's processes on this host, or 0 if unknown
    wrappers: int = 1  # the `spore run` processes on this host: one, or one per rank
    wrapper: int = 0  # this one's number among them
    doubt: str = ""  # why the job may have more hosts than this says


def detect(command: Sequence[str], env: Mapping[str, str], hosts: int | None = None, host: int | None = None) -> Launch:
    """Return this process's place in its job as the launcher states it. The user's `hosts` and `host` override that.

    The place decides how many hosts and ranks must meet before the restore, and which share of a save this host gets.
    Raises CommandError if the numbers are impossible.
    """
    launch = _under_torchrun(env) or _in_script(command, env, hosts) or _outside_script(command, env, hosts)
    if hosts is not None and hosts != launch.hosts:
        is_alone = hosts == 1
        number = 0 if is_alone else None  # the launcher's numbering is that of another job size
        launch = replace(launch, source="--hosts", hosts=hosts, host=number, address="", certain=is_alone)
    if host is not None:
        launch = replace(launch, host=host, certain=True)
    _require_possible(launch)
    return launch


def _require_possible(launch: Launch) -> None:
    """Raise CommandError if the number of hosts or ranks, or this process's number among them, is out of range.

    The attempt would otherwise wait for hosts or ranks that cannot exist.
    """
    if not 0 < launch.hosts <= HOSTS_MAX:
        raise _usage_error(f"{launch.source} states {launch.hosts} hosts, but a run has 1 to {HOSTS_MAX}")
    if (launch.host or 0) >= launch.hosts:
        raise _usage_error(f"there is no host {launch.host} among {launch.hosts}, because hosts count from 0")
    if not launch.wrapper < launch.wrappers <= RANKS_MAX or launch.ranks > RANKS_MAX:
        raise _usage_error(f"{launch.source} states an impossible number of ranks on this host")


def restarts_workers(command: Sequence[str], env: Mapping[str, str]) -> bool:
    """Whether the command is a torchrun that starts its Python workers again after a failure.

    Such workers would get the checkpoint of their first start again, so the caller starts them through a script that
    passes the newest one.
    """
    calls = _torchrun_calls(command, env)
    if len(calls) != 1:
        return False
    options = _parse_torchrun_options(_torchrun_words(calls[0]) or ())
    restarts = options.get("max_restarts", env.get("PET_MAX_RESTARTS", "0"))
    runs_python = not any(flag in options or env.get(f"PET_{flag.upper()}") for flag in ("no_python", "run_path"))
    return restarts != "0" and runs_python


def is_local(command: Sequence[str], env: Mapping[str, str]) -> bool:
    """Whether the command's torchrun gets this process's variables and files, unlike one in `docker run`.

    Only such a torchrun can run spore's script for restarted workers, which is in a temporary directory and is named by
    a variable.
    """
    for call in (command, *_torchrun_calls(command, env)):
        after_assignments = (word for word in call if "=" not in word)
        program = os.path.basename(next(after_assignments, ""))
        if not (program.startswith("python") or program in _LOCAL):
            return False
    return True


def runs_torchrun(words: Sequence[str]) -> bool:
    """Whether a command without a shell starts torchrun."""
    return _torchrun_words(words) is not None


def torchrun_scripts(command: Sequence[str]) -> list[str]:
    """Return the first word after the options of each torchrun in a command. It names the script or the module."""
    calls = _torchrun_calls(command, {})
    return [_parse_torchrun_options(_torchrun_words(call) or ()).get(_SCRIPT, "") for call in calls]


def _torchrun_calls(command: Sequence[str], env: Mapping[str, str]) -> list[Sequence[str]]:
    """Return the command if it runs torchrun, or the commands of its `sh -c` script that do.

    Their options tell how many hosts the job has, and whether its workers are restarted.
    """
    at = shell.script_index(command)
    if at is None:
        return [] if _torchrun_words(command) is None else [command]
    # Such a prefix does not run the script on this host alone, so its torchrun says nothing about this host.
    if any(os.path.basename(word) in ("srun", *_NOT_LOCAL) for word in command[:at]):
        return []
    script = shell.parse(command[at])
    calls = [script.expanded(each, env) for each in script.commands if each.words[0] not in _NOT_LOCAL]
    return [call for call in calls if _torchrun_words(call) is not None]


def _in_script(command: Sequence[str], env: Mapping[str, str], stated_hosts: int | None) -> Launch | None:
    """Read this host's place from a torchrun inside `sh -c`. Returns None if the command is no such script.

    If only the running script knows torchrun's options, the environment decides. If that says nothing either, the
    result assumes one host and carries a warning. The warning matters because hosts that each seem to be alone would
    compete for the run's lease.
    """
    calls = [] if shell.script_index(command) is None else _torchrun_calls(command, env)
    if not calls:
        return None
    try:
        launches = {_around_torchrun(call, env, stated_hosts) for call in calls}
    except CommandError:
        launches = set()
    if len(launches) == 1:
        return launches.pop()
    launch = _outside_script(command, env, stated_hosts)
    host_counts = {each.hosts if each else None for each in launches}
    if launch.source or stated_hosts is not None or host_counts == {1}:
        return launch
    doubt = "the shell script does not show how many hosts torchrun has; with several, pass --hosts and --host-rank"
    return replace(launch, doubt=doubt)


def _outside_script(command: Sequence[str], env: Mapping[str, str], stated_hosts: int | None) -> Launch:
    """Read this host's place from a torchrun in the command, or else from a scheduler. By default it is alone."""
    return _around_torchrun(command, env, stated_hosts) or _under_scheduler(command, env) or Launch()


def _under_torchrun(env: Mapping[str, str]) -> Launch | None:
    """Read this process's place if torchrun has started it as one of its ranks, and otherwise return None.

    Each rank then has a `spore run` of its own, and the numbers decide which one restores the host's directory. The
    variables are set in elastic/agent/server/local_elastic_agent.py, _start_workers.
    """
    names = ("GROUP_WORLD_SIZE", "GROUP_RANK", "LOCAL_WORLD_SIZE", "RANK")
    if not all(name in env for name in names):
        return None
    hosts, host, ranks, rank = (_number_in(env, name) for name in names)
    wrapper = rank % max(1, ranks)  # $LOCAL_RANK is always 0 with --virtual-local-rank
    return Launch("torchrun", hosts, host, ranks=ranks, wrappers=ranks, wrapper=wrapper)


def _around_torchrun(command: Sequence[str], env: Mapping[str, str], stated_hosts: int | None) -> Launch | None:
    """Read this host's place from the options of a torchrun that the command starts. None if there is no sign of one.

    The hosts must agree on a checkpoint before torchrun starts, so they need to know how many they are. The PET_
    variables are the options' defaults. Raises CommandError if the number of hosts may change during the job.
    """
    words = _torchrun_words(command)
    if words is None and "PET_NNODES" not in env:
        return None
    defaults = {name: value for name in _OPTIONS if (value := env.get(f"PET_{name.upper()}"))}
    options = defaults | _parse_torchrun_options(words or ())
    fewest, _, most = options.get("nnodes", "1").partition(":")
    if most not in ("", fewest) and stated_hosts is None:
        why = f"torchrun may change the number of hosts (--nnodes {fewest}:{most})"
        raise _usage_error(why, "put `spore run` inside it, as in `torchrun --no-python ... spore run ...`")
    hosts = 1 if "standalone" in options else _parse_number("torchrun's --nnodes", fewest)
    stated_ranks = options.get("nproc_per_node", "" if words is None else "1")
    ranks = int(stated_ranks) if re.fullmatch(r"[0-9]{1,9}", stated_ranks) else 0  # it may be `gpu`
    launch = Launch("torchrun", hosts, ranks=ranks)
    if hosts == 1:
        return launch
    backend = options.get("rdzv_backend", "static")
    if backend != "static":  # torchrun numbers the hosts only once they have all started
        address = options.get("local_addr") or socket.getfqdn()
        return replace(launch, host=None, address=address, certain=backend in _SORTING_BACKENDS)
    if words is None and "node_rank" not in options:  # a script may pass it
        return replace(launch, host=None, certain=False)
    return replace(launch, host=_parse_number("torchrun's --node-rank", options.get("node_rank", "0")))


def _torchrun_words(command: Sequence[str]) -> Sequence[str] | None:
    """Return the words after torchrun, which may follow a prefix such as `uv run`, or None.

    The options among them give the job's size. A "torchrun" after a script's name is only that script's argument.
    """
    for at, word in enumerate(command):
        program = os.path.basename(word)
        if program == "torchrun" or (word in _TORCHRUN_MODULES and command[at - 1] == "-m"):
            return command[at + 1 :]
        if program == "srun" or word.endswith((".py", ".sh")):  # the rest is not run on this host alone
            break
    return None


def _parse_torchrun_options(words: Sequence[str]) -> dict[str, str]:
    """Parse the options up to the script. Like argparse, accept the beginning of an option's name."""
    found = {}
    rest = iter(words)
    for word in rest:
        if not word.startswith("-") or word == "--":
            found[_SCRIPT] = word
            break
        name, has_value, value = word.lstrip("-").partition("=")
        name = name.replace("-", "_")
        if not word.startswith("--"):
            if word in ("-r", "-t"):  # the only short options with a value
                next(rest, "")
        elif flag := next((flag for flag in _FLAGS if flag.startswith(name)), ""):
            found[flag] = ""
        else:
            option = next((option for option in _OPTIONS if option.startswith(name)), name)
            found[option] = value if has_value else next(rest, "")
    return found


def _under_scheduler(command: Sequence[str], env: Mapping[str, str]) -> Launch | None:
    """Read this host's place from the variables of Slurm or SkyPilot. Returns None under neither.

    A command other than Python may start a launcher that numbers the hosts differently, so the order is not certain.
    """
    is_python = os.path.basename(command[0]).startswith("python")
    if _is_task_of_srun(env):
        return _under_srun(env, is_python)
    if "SKYPILOT_NUM_NODES" in env and "SKYPILOT_NODE_RANK" in env:
        hosts = _number_in(env, "SKYPILOT_NUM_NODES")
        host = _number_in(env, "SKYPILOT_NODE_RANK")
        return Launch("SkyPilot", hosts, host, certain=is_python)
    return None


def _is_task_of_srun(env: Mapping[str, str]) -> bool:
    """Whether srun started this process on all hosts of a step. A batch script or an interactive shell runs on one."""
    step = env.get("SLURM_STEP_ID", "0")
    is_numbered_step = step.isdecimal() and int(step) < SLURM_STEPS_MAX
    return "SLURM_STEP_NUM_NODES" in env and is_numbered_step and not slurm.is_interactive(env)


def _under_srun(env: Mapping[str, str], is_python: bool) -> Launch:
    """Read this task's place in a Slurm step. With more tasks than hosts, each task is one rank of the trainer.

    Each task then has a `spore run` of its own, and the host's first one must know how many others to wait for.
    """
    hosts = _number_in(env, "SLURM_STEP_NUM_NODES")
    host = _number_in(env, "SLURM_NODEID")
    task = _number_in(env, "SLURM_LOCALID")
    tasks_here = _tasks_on(host, env.get("SLURM_STEP_TASKS_PER_NODE", ""))
    is_task_per_rank = _number_in(env, "SLURM_STEP_NUM_TASKS") > hosts
    ranks = tasks_here if is_task_per_rank else 0  # a host's only task may start any number of ranks
    certain = is_task_per_rank or is_python
    return Launch("Slurm", hosts, host, certain=certain, ranks=ranks, wrappers=tasks_here, wrapper=task)


def _number_in(env: Mapping[str, str], name: str) -> int:
    """Return the number in a launcher's variable, or 0 if it is not set. Raises CommandError for any other text."""
    return _parse_number(f"${name}", env.get(name, "0"))


def _tasks_on(host: int, counts: str) -> int:
    """Return a host's number of tasks from a list such as `2(x3),1`."""
    for match in re.finditer(r"([0-9]{1,9})(?:\(x([0-9]{1,9})\))?", counts):
        host -= int(match[2] or 1)
        if host < 0:
            return int(match[1])
    return 1


def _parse_number(what: str, text: str) -> int:
    """Parse a launcher's count or rank. Raises CommandError, which names it as `what`, if it is no small number."""
    if not re.fullmatch(r"[0-9]{1,9}", text.strip()):
        raise _usage_error(f"{what} is {text[:40]!r}, which is not a number")
    return int(text)


def _usage_error(
    why: str, advice: str = "correct the launcher's settings, or pass --hosts and --host-rank"
) -> CommandError:
    """Return the error for a launcher's settings from which this host's place cannot be told."""
    return CommandError(f"{why}; {advice}", EXIT_USAGE, code=Code.INVALID_REQUEST)
