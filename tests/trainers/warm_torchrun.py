"""Runs the real torchrun in forks of a process that has imported torch, which otherwise takes seconds for each rank.

    warm_torchrun.py SOCKET MODULE...   serves until its standard input closes
    torchrun ARGUMENT...                (a copy under that name) asks the server at $WARM_TORCHRUN

The fork gets the caller's output, environment and SIGTERM, and is killed with its workers when the caller dies.
"""

import gc
import json
import os
import select
import signal
import socket
import sys
from importlib import import_module


def ask():
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(os.environ["WARM_TORCHRUN"])
        socket.send_fds(server, [json.dumps([sys.argv[1:], dict(os.environ)]).encode()], [1, 2])
        signal.signal(signal.SIGTERM, lambda *_: server.send(b"TERM"))
        sys.exit(int(server.recv(16) or 1))


def launch(arguments, env, outputs):
    os.setsid()
    os.environ.clear()
    os.environ.update(env)
    for number, descriptor in enumerate(outputs, 1):
        os.dup2(descriptor, number)
    try:
        import_module("torch.distributed.run").main(["--start-method=fork", "--run-path", *arguments])
    except BaseException as error:
        print(f"torchrun failed: {error}", flush=True)
        os._exit(1)
    os._exit(0)


def monitor(caller):
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request, outputs, _, _ = socket.recv_fds(caller, 1 << 17, 2)
    if not (pid := os.fork()):
        caller.close()
        launch(*json.loads(request), outputs)
    try:
        while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
            if select.select([caller], [], [], 0.1)[0]:
                if not caller.recv(16):
                    return
                os.kill(pid, signal.SIGTERM)
        caller.send(b"%d" % abs(os.waitstatus_to_exitcode(ended[1])))
    finally:
        try:
            os.killpg(pid, signal.SIGKILL)
        finally:
            os._exit(0)


def serve(address, *modules):
    for name in ("torch.distributed.run", *modules):
        module, _, attribute = name.partition(":")
        getattr(import_module(module), attribute or "__name__")
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        print("ready", flush=True)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            with listener.accept()[0] as caller:
                if not os.fork():
                    monitor(caller)
    os._exit(0)


if __name__ == "__main__":
    ask() if os.path.basename(sys.argv[0]) == "torchrun" else serve(*sys.argv[1:])
