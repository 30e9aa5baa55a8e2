"""Frozen weights are stored once, in a file that checkpoints share, and resuming restores them."""

import errno
import gc
import os
import shutil
import zipfile
from copy import deepcopy
from unittest.mock import patch

import pytest
import torch
from recipes import ENGINES, assert_same, make_task, mlp, train, train_plain
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

import minilayup as lu
from minilayup.errors import DataError
from minilayup.trainer.checkpoint.file import read, write
from minilayup.trainer.config import plan
from minilayup.weights import copying
from minilayup.weights.copying import address, hash_tensors, lazy_clone
from tests.weights.test_modes import Probe


def create_model(seed, hook=None):
    torch.manual_seed(seed)
    model = mlp()
    model[0].requires_grad_(False)
    if hook:
        model[0].register_forward_pre_hook(hook)
    return model


def start_script(seed, hook=None):
    """Return the task of one start of an unseeded script."""
    return make_task(create_model(seed, hook))


def find_frozen_file(path):
    (file,) = path.parent.glob("frozen-*.zip")
    return file


def remove_entries(path, *keys):
    """Turn a checkpoint into one of an earlier release."""
    write(path, {key: value for key, value in read(path).items() if key not in ("model", "frozen_file", *keys)})


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


@pytest.mark.parametrize("engine", ENGINES)
def test_resuming_with_other_frozen_weights_equals_plain_pytorch(path, engine):
    train(start_script(1), engine=engine, samples=48, save=path)
    model = create_model(2)
    result = train(make_task(model), engine=engine, save=path, resume=True)
    expected = train_plain(lambda: create_model(1))
    assert_same(result.model, expected)
    assert_same(lu.resume(path, task=start_script(3)).model, expected)
    assert_same(model, create_model(2))  # The caller's model is unchanged.
    assert set(path.parent.iterdir()) == {path, find_frozen_file(path)}


def train_on_ranks(path, seed, samples):
    task = start_script(seed + int(os.environ["RANK"]))
    result = train(task, lu.SyncSGD(2), engine="torchrun", samples=samples, save=path, resume=True)
    return result.model.state_dict()


@pytest.mark.slow
def test_ranks_resume_with_the_frozen_weights_of_the_first_leader(path):
    lu.launch(train_on_ranks, 2, path, 1, 48)
    expected = train(start_script(1), lu.SyncSGD(2)).model.state_dict()
    for weights in (*lu.launch(train_on_ranks, 2, path, 5, 96), lu.load_state_dict(path)):
        torch.testing.assert_close(weights, expected)
    assert set(path.parent.iterdir()) == {path, find_frozen_file(path)}


def report_error_on_ranks(path):
    with pytest.raises(DataError) as error:
        train_on_ranks(path, 1, 96)
    return str(error.value)


@pytest.mark.slow
def test_all_ranks_learn_that_one_lacks_the_frozen_weights(path):
    lu.launch(train_on_ranks, 2, path, 1, 48)
    find_frozen_file(path).unlink()
    first, second = lu.launch(report_error_on_ranks, 2, path)
    assert "'0.weight' differs" in second
    assert f"Rank 1 cannot start: {second}" in first


def test_file_is_hashed_and_written_once_and_shared_between_runs(path):
    with patch.object(plan, "hash_tensors", wraps=plan.hash_tensors) as hashing:
        with patch.object(zipfile, "ZipFile", wraps=zipfile.ZipFile) as opening:
            train(start_script(1), lu.LayUp(2), save=path, save_every=32)
    assert hashing.call_count == 1
    assert opening.call_count == 2  # One attempt to verify it, and one write.

    before = find_frozen_file(path).stat()
    model = create_model(1)
    model[4] = nn.Linear(8, 5)
    train(make_task(model)).save(path.with_name("other.pt"))
    after = find_frozen_file(path).stat()
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns)


def test_equal_bytes_in_another_shape_get_another_file(path):
    for name, shape in {"a.pt": (2, 3), "b.pt": (3, 2)}.items():
        model = mlp()
        model.table = nn.Parameter(torch.zeros(shape), requires_grad=False)
        train(make_task(model), samples=8, save=path.with_name(name))
        assert lu.load_state_dict(path.with_name(name))["table"].shape == shape


def test_saving_does_not_duplicate_the_base_model_in_memory(path):
    model = create_model(1)
    result = train(make_task(model), save=path)
    result.save(path.with_name("other.pt"))
    assert address(result.model[0].weight) == address(model[0].weight)


DAMAGES = {
    "missing": lambda file: file.unlink(),
    "truncated": lambda file: file.write_bytes(file.read_bytes()[:-30]),
    "corrupt": lambda file: file.write_bytes(file.read_bytes().replace(b"FloatStorage", b"FloatStorags")),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_without_the_file_only_the_same_frozen_weights_resume(path, damage):
    train(start_script(1), samples=48, save=path)
    DAMAGES[damage](find_frozen_file(path))
    before = {file: file.read_bytes() for file in path.parent.iterdir()}
    with pytest.raises(DataError, match=r"frozen-\w+\.zip.*Copy.*'0.weight' differs"):
        lu.resume(path, task=start_script(2), samples=96, save=path)
    with pytest.raises(DataError, match="differs"):
        train(start_script(2), save=path, resume=True)
    with pytest.raises(DataError, match=r"frozen-\w+\.zip.*lu\.resume"):
        lu.load_state_dict(path)
    assert {file: file.read_bytes() for file in path.parent.iterdir()} == before

    train(start_script(1), save=path, resume=True)  # This writes the file again.
    assert_same(lu.resume(path, task=start_script(2)).model, train_plain(lambda: create_model(1)))


@pytest.mark.filterwarnings("ignore:.*is of a finished run")
@pytest.mark.parametrize(("damage", "call"), [("missing", "train"), ("corrupt", "train"), ("missing", "resume")])
def test_repeating_a_finished_call_repairs_the_file(path, damage, call):
    train(start_script(1), save=path)
    DAMAGES[damage](find_frozen_file(path))
    before = path.read_bytes()
    if call == "train":
        result = train(start_script(1), save=path, resume=True)
    else:
        result = lu.resume(path, task=start_script(1), save=path)
    assert not result.unsaved
    assert path.read_bytes() == before
    torch.testing.assert_close(lu.load_state_dict(path), train_plain(lambda: create_model(1)).state_dict())


@pytest.mark.filterwarnings("ignore:.*is of a finished run")
def test_failed_repair_is_reported(path):
    train(start_script(1), samples=8, save=path)
    find_frozen_file(path).unlink()
    with patch.object(zipfile.ZipFile, "writestr", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        with pytest.warns(UserWarning, match="No space left"):
            result = train(start_script(1), samples=8, save=path, resume=True)
    assert "frozen weights" in result.unsaved


def repeat_finished_call_on_ranks(folder):
    path = folder / os.environ["RANK"] / "run.pt"
    with pytest.warns(UserWarning, match="finished run"):
        train(start_script(1), lu.SyncSGD(2), engine="torchrun", samples=48, save=path, resume=True)


@pytest.mark.slow
def test_only_the_leader_repairs_the_file(path):
    lu.launch(train_on_ranks, 2, path, 1, 48)
    for rank in "01":
        path.with_name(rank).mkdir()
        shutil.copy(path, path.with_name(rank))
    lu.launch(repeat_finished_call_on_ranks, 2, path.parent)
    torch.testing.assert_close(lu.load_state_dict(path.with_name("0") / "run.pt"), lu.load_state_dict(path))
    assert os.listdir(path.with_name("1")) == ["run.pt"]


def test_reading_opens_the_file_once(path):
    train(start_script(1), samples=8, save=path)
    with patch.object(zipfile, "ZipFile", wraps=zipfile.ZipFile) as opening:
        lu.load_state_dict(path)
    assert [call.args[0] for call in opening.call_args_list].count(find_frozen_file(path)) == 1


def test_file_of_another_base_model_is_rejected(path):
    other = path.parent / "other" / "run.pt"
    other.parent.mkdir()
    train(start_script(1), samples=8, save=path)
    train(start_script(2), samples=8, save=other)
    find_frozen_file(other).replace(find_frozen_file(path))
    with pytest.raises(DataError, match="other weights"):
        lu.load_state_dict(path)


@pytest.mark.parametrize("transfer", ["copy", "link to the checkpoint", "links to both", "Result.save"])
def test_checkpoint_opens_in_another_folder(path, transfer):
    trained = train(start_script(1), samples=8, save=path)
    new = path.parent / "new" / "best.pt"
    new.parent.mkdir()
    frozen = find_frozen_file(path)
    if transfer == "copy":
        shutil.copy(path, new)
        shutil.move(frozen, new.parent)
    elif transfer == "Result.save":
        lu.resume(path, task=start_script(2)).save(new)
        frozen.unlink()
    else:
        new.symlink_to(path)
        if transfer == "links to both":
            new.with_name(frozen.name).symlink_to(frozen.rename(frozen.with_name("blob")))
    assert_same(lu.resume(new, task=start_script(3)).model, trained.model)


def test_trained_weights_are_saved_if_the_base_model_does_not_fit(path):
    full = OSError(errno.ENOSPC, "No space left on device")
    with patch.object(zipfile.ZipFile, "writestr", side_effect=full), pytest.warns(UserWarning, match="No space"):
        result = train(start_script(1), save=path)
    del full
    gc.collect()  # The error's traceback holds the data in a cycle. A view of a BytesIO would raise BufferError here.
    assert "frozen weights" in result.unsaved
    assert os.listdir(path.parent) == [path.name]
    assert_same(lu.resume(path, task=start_script(1)).model, result.model)


@pytest.mark.parametrize("name", ["0.bias", "2.weight", "2.bias"])
def test_any_frozen_parameter_is_restored(path, name):
    def create_task(change):
        torch.manual_seed(0)
        model = mlp()
        model[:3].requires_grad_(False)
        model.get_parameter(name).view(-1)[-1] += change
        return make_task(model)

    trained = train(create_task(0), save=path, evaluate_every=96)
    assert_same(lu.resume(path, task=create_task(1), samples=0).model, trained.model)


def test_frozen_weights_of_another_shape_or_number_are_rejected(path):
    train(start_script(1), samples=8, save=path)
    wider = create_model(1)
    wider[0] = nn.Linear(7, 8).requires_grad_(False)
    for model in (wider, mlp()):
        with pytest.raises(DataError, match="does not match"):
            lu.resume(path, task=make_task(model))


class Tagged(nn.Parameter):
    pass


class Base(nn.Module):
    """A head on a random frozen matrix, which ``convert`` turns into a parameter or a module."""

    def __init__(self, convert):
        super().__init__()
        self.base = convert(torch.randn(6, 6))
        self.tied = self.base
        self.head = nn.Linear(6, 3)

    def forward(self, x):
        if isinstance(self.base, nn.Module):
            return self.head(self.base(x))
        return self.head(x @ getattr(self.tied, "b", self.tied).float())


class Scaled(nn.Module):
    """A layer whose state dict has a scale that is neither a parameter nor a buffer, as in bitsandbytes."""

    def __init__(self, weight):
        super().__init__()
        self.scale = weight.abs().max()
        self.weight = Tagged(weight / self.scale, requires_grad=False)

    def forward(self, x):
        return x @ self.weight * self.scale

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}scale"] = self.scale

    def _load_from_state_dict(self, state_dict, prefix, *arguments):
        self.scale = state_dict.pop(f"{prefix}scale")
        super()._load_from_state_dict(state_dict, prefix, *arguments)


def quantize(weight):
    return torch.ao.quantization.quantize_dynamic(nn.Sequential(nn.Linear(*weight.shape))).train()


KINDS = {
    "bfloat16": lambda weight: nn.Parameter(weight.bfloat16(), requires_grad=False),
    "float8": lambda weight: nn.Parameter(weight.to(torch.float8_e4m3fn), requires_grad=False),
    "int8": lambda weight: nn.Parameter((3 * weight).to(torch.int8), requires_grad=False),
    "transposed": lambda weight: nn.Parameter(weight.T, requires_grad=False),
    "subclass": lambda weight: Tagged(weight, requires_grad=False),
    "wrapper": lambda weight: nn.Parameter(TwoTensor(0 * weight, weight), requires_grad=False),
    "packed": quantize,
    "scaled": Scaled,
}


@pytest.mark.filterwarnings("ignore:(?s).*deprecat")
@pytest.mark.parametrize("kind", KINDS)
def test_tied_frozen_weights_of_every_kind_are_restored(path, kind):
    model = Base(KINDS[kind])
    other = Base(KINDS[kind])
    x = torch.randn(4, 6)
    before = deepcopy(other)
    train(make_task(model), samples=16, save=path)
    resumed = train(make_task(other), samples=32, save=path, resume=True).model
    expected = train(make_task(model), samples=32).model(x)
    assert torch.equal(resumed(x), expected)
    assert resumed.tied is resumed.base
    assert torch.equal(other(x), before(x))

    if kind == "wrapper":
        with pytest.raises(DataError, match=r"tensor subclass.*lu\.resume"):
            lu.load_state_dict(path)
    else:
        other.load_state_dict(lu.load_state_dict(path))
        assert torch.equal(other(x), expected)


def test_frozen_weights_get_their_dtype_back(path):
    trained = train(make_task(Base(KINDS["subclass"])), samples=8, save=path)
    assert_same(lu.resume(path, task=make_task(Base(KINDS["bfloat16"]))).model, trained.model)


def test_frozen_weights_that_changed_are_in_the_checkpoint_itself(path):
    def decay(module, _):
        for parameter in module.parameters():
            parameter.data.mul_(0.9 if module.training else 1)

    trained = train(start_script(1, decay), save=path)
    assert os.listdir(path.parent) == [path.name]
    assert_same(lu.resume(path, task=start_script(2, decay)).model, trained.model)
    torch.testing.assert_close(lu.load_state_dict(path), trained.model.state_dict(), rtol=0, atol=0)


def test_older_checkpoint_resumes_with_other_weights_but_is_kept(path):
    train(start_script(1), samples=8, save=path)
    remove_entries(path)
    train(start_script(1), samples=16, save=path, resume=True)
    remove_entries(path)
    good = path.read_bytes()
    with pytest.warns(UserWarning, match="'0.weight' differs"), pytest.warns(UserWarning, match=r"run\.1\.pt"):
        resumed = train(start_script(2), samples=24, save=path, resume=True)
    assert path.with_name("run.1.pt").read_bytes() == good
    assert_same(lu.resume(path, task=start_script(3)).model, resumed.model)


def test_saving_an_older_checkpoint_adds_its_frozen_weights(path):
    trained = train(start_script(1), samples=8, save=path)
    remove_entries(path, "frozen")
    find_frozen_file(path).unlink()
    lu.resume(path, task=start_script(1)).save(path)
    torch.testing.assert_close(lu.load_state_dict(path), trained.model.state_dict(), rtol=0, atol=0)


def test_older_checkpoint_that_trained_what_train_freezes_opens_whole(path):
    with patch.object(Probe, "train", nn.Module.train):
        trained = train(make_task(Probe), save=path)
    remove_entries(path, "frozen")
    with pytest.warns(UserWarning, match="stay trainable"):
        assert_same(lu.resume(path, task=make_task(Probe)).model, trained.model)
        for samples in (104, 112):
            assert lu.resume(path, task=make_task(Probe), samples=samples, save=path).samples == samples


def test_hash_covers_the_start_the_middle_and_the_end_of_a_large_tensor():
    tensors = torch.zeros(4, 1_100_001)
    tensors[1, 0] = tensors[2, 550_001] = tensors[3, -1] = 1
    assert len(set(hash_tensors(list(tensors)))) == 4


@pytest.mark.parametrize(
    "wrap", [lambda x: lazy_clone(torch.quantize_per_tensor(x, 0.1, 0, torch.qint8)), lambda x: TwoTensor(0 * x, x)]
)
def test_quantized_and_wrapped_weights_are_hashed_by_value(wrap):
    first, same, other = hash_tensors([wrap(torch.full((3,), value)) for value in (1.0, 1.0, 2.0)])
    assert first == same != other


def test_comparison_hashes_only_when_a_run_is_saved(path):
    with patch.object(copying, "hashlib", None):
        result = lu.compare(
            start_script(1), [lu.SGD()], samples=64, seeds=1, engine="threads", progress=False
        ).first_run
    trained = deepcopy(result.model)
    result.model[0].weight.data += 1
    result.save(path)
    assert_same(lu.resume(path, task=start_script(2)).model, trained)
    torch.testing.assert_close(lu.load_state_dict(path), trained.state_dict(), rtol=0, atol=0)
