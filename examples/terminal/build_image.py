"""Build an Apptainer image in which verifiers' bash harness needs no network: `PYTHON build_image.py IMAGE.sif`.

The image gets this machine's shell tools, uv and PYTHON, and the harness's wheels. Only those are downloaded, by pip.
"""

import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

PROGRAMS = "sh bash env cat cp mv rm ls mkdir chmod head tail sort uniq wc cut tr sleep grep sed tar gzip true uv"
HARNESS_PACKAGES = ["openai", "mcp==2.0.0", "httpx", "httpx2", "tenacity", "certifi"]  # of verifiers 0.4
LOCK = Path(__file__).resolve().parents[2] / "megarl/locks/verifiers.lock"  # has their tested versions
# verifiers runs `uv sync` in every container. An empty folder as the index keeps uv off the network.
ENVIRONMENT = "export UV_FIND_LINKS=/wheels UV_DEFAULT_INDEX=/no-index UV_PYTHON_DOWNLOADS=never\n"


def copy_libraries(root: Path, binaries: list[Path]) -> None:
    listing = subprocess.run(["ldd", *binaries], capture_output=True, text=True).stdout
    for library in set(re.findall(r"(/\S+) \(0x", listing)):
        is_loader = Path(library).name.startswith("ld-")  # programs name it by its path
        target = root / library[1:] if is_loader else root / "usr/lib" / Path(library).name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, target)


def fill(root: Path) -> None:
    for folder in ("usr/bin", "usr/lib", "app", "no-index", ".singularity.d/env"):
        (root / folder).mkdir(parents=True)
    for folder in ("bin", "lib"):
        (root / folder).symlink_to(f"usr/{folder}")
    programs = {name: Path(shutil.which(name) or sys.exit(f"{name} is not on PATH")) for name in PROGRAMS.split()}
    programs["python3"] = Path(sys.executable).resolve()
    for name, program in programs.items():
        shutil.copy(program, root / "usr/bin" / name)
    library = Path(sysconfig.get_path("stdlib"))
    unused = shutil.ignore_patterns("site-packages", "test", "config-3*", "idlelib", "*.opt-?.pyc")
    shutil.copytree(library, root / "usr/lib" / library.name, ignore=unused)
    copy_libraries(root, [*programs.values(), *library.glob("lib-dynload/*.so")])
    version = sysconfig.get_python_version()
    download = ["pip", "download", "-q", "--only-binary=:all:", f"--python-version={version}", "-d", root / "wheels"]
    subprocess.run([*download, "--constraint", LOCK, *HARNESS_PACKAGES], check=True)
    (root / ".singularity.d/env/80-uv.sh").write_text(ENVIRONMENT)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        fill(Path(folder, "root"))
        subprocess.run(["apptainer", "--silent", "build", "--force", sys.argv[1], Path(folder, "root")], check=True)
