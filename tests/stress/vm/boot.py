"""Runs the bundle on a real older kernel under QEMU, with real NFS and cgroups. CI does not run this.

    apt-get install qemu-system-x86 busybox-static nfs-kernel-server
    dpkg -x linux-image-5.10.0-30-amd64_*.deb KERNEL
    python -m tests.stress.vm.boot KERNEL BUNDLE [SCENARIO …]

BUNDLE is the unpacked result of `deploy/standalone.py`, and `scenarios.py` has the scenarios. Each takes some minutes.
The virtual machine has no disk and no network card, and needs no hardware virtualization.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
PROGRAMS = ("busybox", "setpriv", "mkfs.ext4", "exportfs", "rpcbind", "rpc.mountd", "rpc.nfsd")
# The bundle expects these of its host.
LIBRARIES = ("libdl.so.2", "libm.so.6", "libpthread.so.0", "libresolv.so.2", "librt.so.1", "libutil.so.1")
LIBRARY_FOLDER = "lib/x86_64-linux-gnu"
MODULE_FOLDERS = ("crypto", "drivers/block", "fs", "lib", "net/dns_resolver", "net/sunrpc")
QEMU = (
    *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem,+rdrand", "-smp", "1", "-m", "5G", "-no-reboot"),
    *("-nodefaults", "-nic", "none", "-display", "none", "-serial", "stdio"),
    # The clock counts instructions, so that slow emulation does not trigger spore's timeouts.
    *("-icount", "shift=0,sleep=off"),
)
# With random addresses, QEMU would translate Python again for each process.
KERNEL_OPTIONS = "console=ttyS0 loglevel=3 panic=-1 mitigations=off cryptomgr.notests norandmaps init_on_alloc=0"


def copy_programs(root: Path) -> None:
    """Copy this machine's programs and their shared libraries."""
    libraries = {f"/{LIBRARY_FOLDER}/{name}" for name in LIBRARIES}
    for folder in ("bin", LIBRARY_FOLDER):
        (root / folder).mkdir(parents=True)
    for name in PROGRAMS:
        program = shutil.which(name) or sys.exit(f"{name} is not on the PATH; see --help")
        shutil.copy(program, root / "bin")
        linked = subprocess.run(["ldd", program], capture_output=True, text=True, check=False)
        libraries.update(re.findall(r"(/\S+) \(0x", linked.stdout))
    for library in libraries:
        shutil.copy(library, root / LIBRARY_FOLDER)
    (root / "lib64").symlink_to(LIBRARY_FOLDER)


def build_initramfs(kernel: Path, bundle: Path, work: Path) -> Path:
    root = work / "root"
    copy_programs(root)
    (modules,) = kernel.glob("lib/modules/*/kernel")
    for folder in MODULE_FOLDERS:
        shutil.copytree(modules / folder, root / modules.relative_to(kernel) / folder)
    subprocess.run(["busybox", "depmod", "-b", root, modules.parent.name], check=True)
    shutil.copytree(bundle, root / "bundle", symlinks=True)
    shutil.copytree(HERE, root / "tests/stress/vm")
    shutil.copy(HERE / "init.sh", root / "init")
    (root / "etc").mkdir()
    for name in ("netconfig", "protocols", "services"):
        shutil.copy(Path("/etc", name), root / "etc")
    subprocess.run(["sh", "-c", "find . | busybox cpio -o -H newc -R 0:0 > ../initramfs"], cwd=root, check=True)
    return work / "initramfs"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kernel", type=Path)
    parser.add_argument("bundle", type=Path)
    parser.add_argument("scenarios", nargs="*")
    options = parser.parse_args()
    (image,) = options.kernel.glob("boot/vmlinuz-*")
    arguments = " ".join([KERNEL_OPTIONS, "--", *options.scenarios])
    has_passed = False
    with tempfile.TemporaryDirectory(prefix="spore-vm-") as work:
        initramfs = build_initramfs(options.kernel, options.bundle, Path(work))
        command = [*QEMU, "-kernel", image, "-initrd", initramfs, "-append", arguments]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="replace") as qemu:
            for line in qemu.stdout or ():
                print(line, end="", flush=True)
                has_passed |= line.strip() == "all scenarios passed"
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
