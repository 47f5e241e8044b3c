"""Other users of the machine can neither read a home nor plant code in the compile cache."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from torch import nn

from llm_node.api.errors import SwarmError
from llm_node.api.host import Host, HostedRun
from llm_node.api.peer_process import _file_in_memory
from llm_node.doctor.machine import check_home
from model.architectures.compiling import LayerCompiler
from node.storage.home import Home
from protocol.errors import UserError
from protocol.helpers.private_folders import use_private_compile_cache
from tests import ROOT

VARIABLES = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"
CACHE = "llm-node-compiled"
GiveAway = Callable[[Path], None]


@pytest.fixture(autouse=True)
def _own_environment(tmp_path: Path) -> Iterator[None]:
    with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(tmp_path / "cache")):
        for name in VARIABLES:
            os.environ.pop(name, None)
        yield


@pytest.fixture
def give_away(monkeypatch: pytest.MonkeyPatch) -> GiveAway:
    """Lets a file seem to belong to another user. Only root could really change its owner."""
    inodes: set[int] = set()

    def stat(path: Path, **options: Any) -> os.stat_result:
        found = os.stat(path, **options)
        return os.stat_result((*found[:4], os.geteuid() + 1, *found[5:])) if found.st_ino in inodes else found

    monkeypatch.setattr(Path, "stat", stat)
    monkeypatch.setattr(Path, "lstat", lambda path: stat(path, follow_symlinks=False))
    return lambda path: inodes.add(os.lstat(path).st_ino)


def folder_with(mode: int, path: Path) -> Path:
    path.mkdir()
    path.chmod(mode)
    return path


def mode_of(path: Path) -> int:
    return path.stat().st_mode & 0o1777


def caches() -> set[Path]:
    use_private_compile_cache()
    return {Path(os.environ[name]) for name in VARIABLES}


@pytest.mark.parametrize("mode", [0o755, 0o770, 0o701, 0o777])
def test_an_existing_home_is_closed_to_other_users(tmp_path: Path, mode: int) -> None:
    assert mode_of(Home.at(folder_with(mode, tmp_path / "home")).root) == 0o700


@pytest.mark.expects_warning("only you can open")
def test_the_owner_is_told_once_if_that_also_hides_other_files(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    project = folder_with(0o755, tmp_path / "project")
    (project / "notes.txt").touch()
    assert Home.at(project) == Home.at(project)
    assert caplog.text.count("only you can open") == 1


@pytest.mark.parametrize("case", ["foreign", "foreign link", "planted file", "like /tmp"])
def test_a_shared_folder_is_refused_as_home_and_stays_unchanged(tmp_path: Path, give_away: GiveAway, case: str) -> None:
    mode = 0o1777 if case == "like /tmp" else 0o777
    folder = folder_with(mode, tmp_path / "volume")
    (planted := folder / "limits.toml").touch()
    (home := tmp_path / "home").symlink_to(folder)
    if case != "like /tmp":
        give_away({"foreign": folder, "foreign link": home, "planted file": planted}[case])
    with pytest.raises(UserError, match=r"other user.*--home"):
        Home.at(home)
    with pytest.raises(SwarmError, match="other user"):
        HostedRun(Host("run"), nn.Linear(1, 1), has_loss=False, home=home)
    assert "other user" in check_home(Home(home))[0].text
    assert (mode_of(folder), [*folder.iterdir()]) == (mode, [planted])
    assert mode_of(Home.at(folder / "inside").root) == 0o700


def test_a_drive_that_ignores_permissions_is_refused_only_if_it_is_open(tmp_path: Path) -> None:
    closed, opened = (folder_with(mode, tmp_path / str(mode)) for mode in (0o700, 0o777))
    with mock.patch("os.chmod", side_effect=PermissionError):
        Home.at(closed)
    with mock.patch("os.chmod"), pytest.raises(UserError, match="ignores permissions"):
        Home.at(opened)


def test_the_compile_cache_is_private_and_the_same_in_child_processes(tmp_path: Path) -> None:
    assert caches() == caches() == {tmp_path / "cache" / CACHE}
    assert mode_of(tmp_path / "cache" / CACHE) == 0o700


@pytest.mark.parametrize("mode", [0o755, 0o1777])
def test_the_user_can_choose_where_the_caches_are(tmp_path: Path, mode: int) -> None:
    os.environ.update({name: str(folder_with(mode, tmp_path / name)) for name in VARIABLES})
    assert caches() == {tmp_path / name / CACHE for name in VARIABLES}
    assert {mode_of(tmp_path / name) for name in VARIABLES} == {mode}


@pytest.mark.parametrize("case", ["foreign", "foreign parent", "writable parent", "link"])
def test_a_cache_that_another_user_could_fill_is_not_used(tmp_path: Path, give_away: GiveAway, case: str) -> None:
    parent = folder_with(0o777 if case == "writable parent" else 0o755, tmp_path / "torchinductor")
    if case == "link":
        (parent / CACHE).symlink_to(tmp_path)
    elif case != "writable parent":
        give_away(folder_with(0o700, parent / CACHE) if case == "foreign" else parent)
    os.environ.update(dict.fromkeys(VARIABLES, str(parent)))
    assert caches() == {tmp_path / "cache" / CACHE}


def test_without_a_writable_folder_torch_does_not_get_its_default(tmp_path: Path) -> None:
    (tmp_path / "cache").touch()
    with mock.patch("tempfile.tempdir", str(tmp_path / "missing")):
        assert caches() == {Path(os.devnull)}


def test_every_command_has_a_private_cache_even_without_a_writable_user_folder(tmp_path: Path) -> None:
    """Libraries compile too, so this cannot wait until our own layers are compiled."""
    (tmp_path / "cache").touch()
    code = "import os, llm_node.cli.main as cli\ntry: cli.main()\nfinally: print(os.environ['TORCHINDUCTOR_CACHE_DIR'])"
    os.environ["TMPDIR"] = str(tmp_path)
    output = subprocess.check_output([sys.executable, "-c", code, "--version"], cwd=ROOT, text=True)
    temporary = Path(output.splitlines()[-1]).parent
    assert temporary.parent == tmp_path
    assert not temporary.exists()


@pytest.mark.slow
def test_layers_are_not_compiled_in_the_folder_of_another_user(tmp_path: Path, give_away: GiveAway) -> None:
    from torch._inductor.runtime.cache_dir_utils import cache_dir, triton_cache_dir

    give_away(planted := folder_with(0o777, tmp_path / "torchinductor"))
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(planted)
    compiler = LayerCompiler()
    compiler.is_on = True
    with mock.patch("torch.compile", lambda function, **_: function):
        assert compiler.call(lambda: {cache_dir(), triton_cache_dir(0)}) == {str(tmp_path / "cache" / CACHE)}


@pytest.mark.parametrize("is_like_macos", [False, True])
def test_the_memory_that_a_script_shares_has_no_name(monkeypatch: pytest.MonkeyPatch, is_like_macos: bool) -> None:
    if is_like_macos:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(_file_in_memory(), "rb") as file:
        assert os.fstat(file.fileno()).st_nlink == 0


@pytest.mark.skipif(not shutil.which("gcc"), reason="gcc is not installed")
@pytest.mark.parametrize(("code", "message"), [("", ""), ("#warning careful", "careful"), ("int x = y;", "error")])
def test_gcc_reports_everything_but_tritons_order_of_headers(tmp_path: Path, code: str, message: str) -> None:
    headers = sysconfig.get_config_var("INCLUDEPY")
    if not Path(headers, "Python.h").exists():
        pytest.skip("Python's headers are not installed")
    (tmp_path / "own.h").write_text("")
    (source := tmp_path / "driver.c").write_text(
        f"#include <stdlib.h>\n#include <Python.h>\n#include <own.h>\n{code}\n"
    )
    os.environ.update(C_INCLUDE_PATH=str(tmp_path), LC_ALL="C")
    use_private_compile_cache()
    printed = subprocess.run(["gcc", "-fsyntax-only", f"-I{headers}", source], capture_output=True, text=True).stderr
    assert message in printed if message else not printed
