"""Checks that the virtual machines have the faults that the other tests of this directory rely on."""

import pytest

from tests.support.kernels.machines import VirtualMachine
from tests.support.kernels.network import private_network

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.release("kernels")]


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
def test_a_power_cut_loses_exactly_the_unsynced_data(file_system):
    with private_network() as network:
        machine = VirtualMachine(network, "a", file_system)
        machine.sh("echo synced >first && sync && echo cached >second")
        machine.cut_power()
        machine.boot()
        assert machine.run("cat first second 2>/dev/null").output == "synced\n"


@pytest.mark.parametrize(("options", "is_exclusive"), [("vers=4.2", True), ("vers=3", True), ("vers=3,nolock", False)])
def test_nfs_clients_share_files_and_share_locks_unless_mounted_with_nolock(options, is_exclusive):
    with private_network() as network:
        server, first, second = (VirtualMachine(network, name) for name in ("server", "first", "second"))
        server.serve_nfs()
        first.mount_nfs(server, options)
        second.mount_nfs(server, options)
        first.sh("echo shared >$ROOT/file; exec 3>>$ROOT/file; flock 3; sleep 600 &")
        assert second.sh("cat $ROOT/file") == "shared\n"
        assert (second.run("flock --nonblock $ROOT/file true").code == 1) == is_exclusive
