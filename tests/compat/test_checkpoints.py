"""Runs that earlier versions saved open, whole, and go on to the result that they had there."""

from pathlib import Path

import pytest
import torch

from tests.compat.make_checkpoints import METHODS, gone_on

FOLDERS = sorted(path for path in (Path(__file__).parent / "checkpoints").iterdir() if path.is_dir())


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: folder.name)
def test_a_run_of_an_earlier_version_goes_on_as_it_did_there(folder, method):
    then, now = torch.load(folder / "gone_on.pt")[method], gone_on(folder / f"{method}.pt")
    assert (now["samples"], now["updates"]) == (then["samples"], then["updates"])
    assert now["seconds"] == pytest.approx(then["seconds"], rel=1e-12)
    # Processors with other vector instructions round otherwise: by 2e-7 where it was tried, after these steps.
    torch.testing.assert_close(now["weights"], then["weights"], rtol=1e-5, atol=2e-6)
    assert now["score"] == pytest.approx(then["score"], abs=2 / 512)
