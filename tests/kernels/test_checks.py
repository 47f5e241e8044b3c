"""A check runs once per process, and a passed one is stored for later processes."""

from pathlib import Path
from unittest import mock

import pytest
import torch

from kernels import checks
from kernels.checks import failed_checks, find_problem, ignore_stored_results, store_results
from tests.kernels.unchecked import nothing_checked

GPU = torch.device("cuda", 0)


def in_new_process(folder: Path, check: mock.Mock, *, name: str = "kernel", hardware: str = "driver 580") -> str:
    with nothing_checked():
        store_results(GPU, folder=folder, hardware=hardware)
        problem = find_problem(name, GPU, check)
        assert find_problem(name, GPU, check) == problem
        assert failed_checks(GPU) == ({name: problem} if problem else {})
        return problem


def test_a_passed_check_is_not_run_again(tmp_path: Path) -> None:
    check = mock.Mock(return_value="")
    assert [in_new_process(tmp_path, check) for _ in range(2)] == ["", ""]
    assert check.call_count == 1


def test_a_failure_is_not_stored(tmp_path: Path) -> None:
    check = mock.Mock(side_effect=["it is wrong", OSError("no compiler\nand more"), ""])
    assert [in_new_process(tmp_path, check) for _ in range(3)] == ["it is wrong", "no compiler", ""]


def test_a_stored_result_holds_only_for_its_name_driver_and_software(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not in_new_process(tmp_path, mock.Mock(return_value=""))
    failing = mock.Mock(return_value="it is wrong")
    assert in_new_process(tmp_path, failing, name="other kernel")
    assert in_new_process(tmp_path, failing, hardware="driver 590")
    assert not in_new_process(tmp_path, failing)
    monkeypatch.setattr(checks, "_software", checks._software.__wrapped__)
    monkeypatch.setattr(torch, "__version__", "99.0")
    assert in_new_process(tmp_path, failing)


def test_a_result_holds_only_for_its_device_and_can_be_ignored(tmp_path: Path) -> None:
    in_new_process(tmp_path, mock.Mock(return_value=""))
    with nothing_checked():
        store_results(GPU, folder=tmp_path, hardware="driver 580")
        assert find_problem("kernel", torch.device("cuda", 1), lambda: "it is wrong")
        assert not failed_checks(GPU)
        ignore_stored_results(GPU)
        assert find_problem("kernel", GPU, lambda: "it is wrong")


def test_a_folder_that_cannot_be_written_only_repeats_the_check(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    check = mock.Mock(return_value="")
    assert [in_new_process(tmp_path / "file", check) for _ in range(2)] == ["", ""]
    assert check.call_count == 2


@pytest.mark.parametrize("error", [torch.OutOfMemoryError(), MemoryError(), RuntimeError("CUBLAS_STATUS_ALLOC_FAILED")])
def test_a_lack_of_memory_is_raised_and_does_not_count_as_a_failure(error: Exception) -> None:
    with nothing_checked():
        with pytest.raises(type(error)):
            find_problem("kernel", GPU, mock.Mock(side_effect=error))
        assert not find_problem("kernel", GPU, lambda: "")
