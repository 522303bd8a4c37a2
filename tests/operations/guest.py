"""A virtual machine with Debian's kernel and cgroup v2, in qemu's software emulation. It has busybox, the program and one empty disk."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from support import HERE, PROGRAM, cleanup, need, run

MODULES = ("virtio_pci", "virtio_blk", "virtio_net", "crc32c_generic", "ext4")
# The API port of the guest. qemu forwards one loopback port to it, and lets the guest reach nothing.
API_PORT = 8080
BOOT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc && mount -t sysfs sys /sys && mount -t devtmpfs dev /dev
for module in $(cat /modules); do insmod "$module" 2>/dev/null; done
mount -t cgroup2 -o nsdelegate cgroup /sys/fs/cgroup
mount -t ext4 /dev/vda /disk
ip link set lo up && ip link set eth0 up && ip address add 10.0.2.15/24 dev eth0
stty -echo
echo booted
while read -r line; do eval "$line"; echo "status $?"; done
"""


def kernel():
    """Unpacks Debian's kernel into the test's cache, and returns that folder and the kernel's version."""
    folder = Path(sys.argv[3]) / "kernel"
    if not (folder / "complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        package = re.search(r"Depends: (\S+)", run("apt-cache", "depends", "linux-image-amd64"))[1]
        run("apt-get", "download", package, cwd=folder, timeout=600)
        run("dpkg-deb", "--extract", next(folder.glob("*.deb")), folder, timeout=600)
        run("depmod", "--basedir", folder, package.removeprefix("linux-image-"))
        (folder / "complete").write_text(package.removeprefix("linux-image-"))
    return folder, (folder / "complete").read_text()


def build_root(folder, version):
    """Writes the initial file system to `root.cpio`."""
    root = Path("root")
    for name in ("bin", "proc", "sys", "dev", "disk", "tmp"):
        (root / name).mkdir(parents=True)
    listed = run("modprobe", "--dirname", folder, "--set-version", version, "--all", "--show-depends", *MODULES)
    modules = list(dict.fromkeys(re.findall(r"^insmod (\S+)", listed, re.M)))
    unshare = shutil.which("unshare")
    run(HERE / "copy-libraries", root, PROGRAM, unshare)
    for file in [*modules, unshare]:
        copy = root / file.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    shutil.copy(shutil.which("busybox"), root / "bin")
    (root / "modules").write_text("\n".join(modules))
    (root / "init").write_text(BOOT)
    (root / "init").chmod(0o755)
    run("sh", "-c", "find . | busybox cpio -o -H newc >../root.cpio", cwd=root)


class Guest:
    def __init__(self, port):
        need("qemu-system-x86_64", "busybox", "depmod", "mkfs.ext4", "strip", "unshare")
        folder, version = kernel()
        build_root(folder, version)
        Path("files").mkdir()
        run("strip", "-o", "files/multiraft", PROGRAM)
        run("mkfs.ext4", "-q", "-d", "files", "disk", "4G")
        machine = "-accel tcg -cpu Westmere -m 1536 -nodefaults -display none -no-reboot -serial stdio -initrd root.cpio".split()
        machine += ["-kernel", folder / f"boot/vmlinuz-{version}", "-append", "console=ttyS0 quiet panic=-1 mitigations=off"]
        machine += ["-drive", "file=disk,format=raw,if=virtio,cache=unsafe"]
        machine += ["-nic", f"user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:{API_PORT}"]
        self.process = subprocess.Popen(["qemu-system-x86_64", *machine], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.kill)
        self.read_until("booted")

    def read_until(self, word):
        lines = []
        while not (lines and lines[-1].startswith(word)):
            lines.append(self.process.stdout.readline())
            assert lines[-1], f"the guest has ended: {''.join(lines)}"
        return lines

    def run(self, command):
        """Runs one line in the guest's shell, and returns its output."""
        print(command, file=self.process.stdin, flush=True)
        *output, status = self.read_until("status ")
        assert status.split() == ["status", "0"], f"{command}: {output} {status}"
        return "".join(output)
