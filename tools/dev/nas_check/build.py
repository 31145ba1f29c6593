"""Pack Debian 12's kernel for a guest, and compile OpenZFS for it. Nothing is installed."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from private_apt import private_apt

CACHE = Path(__file__).resolve().parents[3] / "build/nas-lab"
RELEASE = "bookworm"  # the machine must run it too, because its gcc compiles the modules
SUITES = {"stable": RELEASE, "newest": "trixie-backports"}  # where each OpenZFS comes from
WITHOUT_ZFS = "plain"  # the name of the build that needs no compiler
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
# In the order of their dependencies. Since OpenZFS 2.2, spl and zfs contain its other modules.
MODULES = (
    *("virtio_ring", "virtio", "virtio_pci_modern_dev", "virtio_pci_legacy_dev", "virtio_pci"),
    *("virtio_blk", "netfs", "fscache", "9pnet", "9pnet_virtio", "9p", "overlay"),
    *("crc32c_generic", "libcrc32c", "xor", "raid6_pq", "zstd_compress", "btrfs"),
    *("spl", "znvpair", "zcommon", "zavl", "icp", "zlua", "zunicode", "zzstd", "zfs"),
)
# The guest's root is this machine's root, read-only, under a layer in the guest's memory.
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /host /memory /new
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t tmpfs memory /memory
mkdir /memory/work /memory/upper
mount -t overlay -o lowerdir=/host,upperdir=/memory/upper,workdir=/memory/work root /new
for name in proc sys dev; do mount --move /$name /new/$name; done
ip link set lo up
exec switch_root /new /bin/sh "$job"
"""


def output(*command: str | Path) -> str:
    """Run a command, and return what it has printed."""
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def sources(suite: str) -> str:
    """Return apt's sources for a suite, on this machine's mirror. ZFS is in `contrib`."""
    form = ["--no-release-info", "--format", "$(REPO_URI)"]
    mirror = output("apt-get", "indextargets", *form, f"Release: {RELEASE}").split()[0]
    suites = {suite, suite.removesuffix("-backports")}
    return "".join(f"deb [signed-by={KEYRING}] {mirror} {name} main contrib\n" for name in suites)


def unpack(packages: Iterable[Path], directory: Path) -> None:
    """Extract Debian packages into a directory."""
    directory.mkdir(exist_ok=True)
    for package in packages:
        subprocess.run(["dpkg-deb", "--extract", package, directory], check=True)


def download_kernel(lab: Path) -> None:
    """Unpack the kernel, its headers and BusyBox into `root`."""
    with tempfile.TemporaryDirectory() as state:
        apt = private_apt(Path(state), {})
        plan = output(*apt, "install", "--simulate", "linux-image-amd64", "linux-headers-amd64")
        packages = re.findall(r"(?m)^Inst (linux-(?:image|headers|kbuild)-\d\S+)", plan)
        subprocess.run([*apt, "download", "busybox-static", *packages], check=True, cwd=state)
        unpack(Path(state).glob("*.deb"), lab / "root")


def index_modules(lab: Path) -> None:
    """Let the guest's modprobe find the modules that are not in MODULES."""
    (modules,) = lab.glob("root/lib/modules/*")
    subprocess.run(["/sbin/depmod", "--basedir", lab / "root", modules.name], check=True)


def download_zfs(lab: Path) -> None:
    """Unpack OpenZFS's source into `root`, and its programs with their libc into `programs`."""
    suite = SUITES[lab.name]
    with tempfile.TemporaryDirectory() as state:
        Path(state, "sources.list").write_text(sources(suite))
        settings = {"Dir::Etc::SourceList": f"{state}/sources.list", "Dir::Etc::SourceParts": "-"}
        apt = [*private_apt(Path(state), settings), f"--target-release={suite}"]
        download = ["install", "--download-only", "--no-install-recommends", "zfsutils-linux"]
        subprocess.run([*apt, *download], check=True)
        unpack(Path(state, "archives").glob("*.deb"), lab / "programs")
        subprocess.run([*apt, "download", "zfs-dkms"], check=True, cwd=state)
        unpack(Path(state).glob("*.deb"), lab / "root")


def compile_modules(lab: Path) -> None:
    """Compile OpenZFS's kernel modules, with little optimization and no debugging information."""
    (headers,) = lab.glob("root/usr/src/linux-headers-*-amd64")
    (common,) = lab.glob("root/usr/src/linux-headers-*-common")
    (source,) = lab.glob("root/usr/src/zfs-*")
    (headers / "Makefile").write_text(f"include {common}/Makefile\n")
    config = headers / "include/config/auto.conf"
    config.write_text(re.sub(r"(?m)^CONFIG_DEBUG_INFO.*\n", "", config.read_text()))
    kernel = ["--with-config=kernel", f"--with-linux={common}", f"--with-linux-obj={headers}"]
    variables = os.environ | {"KCFLAGS": "-O1 -g0"}
    print(f"Its output is in {lab}/compile.log", flush=True)
    with open(lab / "compile.log", "w") as log:
        for command in (["./configure", *kernel], ["make", f"-j{os.cpu_count()}", "-C", "module"]):
            subprocess.run(command, check=True, cwd=source, env=variables, stdout=log, stderr=log)


def pack_initrd(lab: Path, initrd_path: Path) -> None:
    """Write the initial RAM disk, which has BusyBox and the modules."""
    busybox = lab / "root/bin/busybox"
    modules = {
        path.stem: path
        for path in (*lab.glob("root/lib/**/*.ko"), *lab.glob("root/usr/src/zfs-*/**/*.ko"))
    }
    with tempfile.TemporaryDirectory() as temp, open(initrd_path, "wb") as initrd:
        image = Path(temp)
        (image / "bin").mkdir()
        shutil.copy(busybox, image / "bin")
        (image / "modules").mkdir()
        for number, name in enumerate(name for name in MODULES if name in modules):
            shutil.copy(modules[name], image / f"modules/{number:02}-{name}.ko")
        (image / "init").write_text(INIT)
        (image / "init").chmod(0o755)
        paths = "".join(f"{path.relative_to(image)}\n" for path in sorted(image.rglob("*")))
        cpio = [str(busybox), "cpio", "-o", "-H", "newc"]
        subprocess.run(cpio, check=True, cwd=image, input=paths.encode(), stdout=initrd)


def build(version: str) -> Path:
    """Run the unfinished steps for WITHOUT_ZFS or one of SUITES, and return its directory."""
    lab = CACHE.resolve() / version
    lab.mkdir(parents=True, exist_ok=True)
    zfs_steps = (download_zfs, compile_modules) if version in SUITES else ()
    for step in (download_kernel, index_modules, *zfs_steps):
        done = lab / f"{step.__name__}.done"
        if not done.exists():
            print(f"{version}: {step.__name__}", flush=True)
            step(lab)
            done.touch()
    return lab
