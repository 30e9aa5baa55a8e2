"""A checkpoint omits frozen weights, but notices when it gets other ones."""

from unittest.mock import patch

import pytest
import torch
from common import warns_if
from recipes import ENGINES, assert_same, make_task, mlp, train
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

import minilayup as lu
from minilayup.runtime import copying, plan
from minilayup.runtime.checkpoint.file import read, write
from minilayup.runtime.copying import hash_tensors, lazy_clone
from tests.runtime.test_modes import Probe

WARNING = "frozen parameter '0.weight' differs"


def start_script(seed, hook=None):
    torch.manual_seed(seed)
    model = mlp()
    model[0].requires_grad_(False)
    if hook:
        model[0].register_forward_pre_hook(hook)
    return make_task(model)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


@pytest.mark.parametrize("engine", ENGINES)
def test_reading_warns_only_about_other_weights_which_are_hashed_once(path, engine):
    with patch.object(plan, "hash_tensors", wraps=plan.hash_tensors) as spy:
        trained = train(start_script(1), lu.LayUp(2), engine=engine, save=path, save_every=48)
    assert spy.call_count == 1
    assert_same(lu.resume(path, task=start_script(1)).model, trained.model)
    with pytest.warns(UserWarning, match=WARNING):
        lu.resume(path, task=start_script(2), samples=0)


@pytest.mark.parametrize("name", ["0.bias", "2.weight", "2.bias"])
def test_any_frozen_parameter_that_differs_is_named(path, name):
    def create_task(change):
        torch.manual_seed(0)
        model = mlp()
        model[:3].requires_grad_(False)
        model.get_parameter(name).view(-1)[-1] += change
        return make_task(model)

    train(create_task(0), save=path, evaluate_every=96)
    with pytest.warns(UserWarning, match=f"frozen parameter '{name}' differs"):
        lu.resume(path, task=create_task(1), samples=0)


def test_hash_covers_the_start_the_middle_and_the_end_of_a_large_tensor():
    tensors = torch.zeros(4, 1_100_001)
    tensors[1, 0] = tensors[2, 550_001] = tensors[3, -1] = 1
    assert len(set(hash_tensors(list(tensors)))) == 4


@pytest.mark.sampled
@pytest.mark.parametrize(
    "resume",
    [
        lambda path, task: lu.resume(path, task=task, samples=192, save=path, save_every=32),
        lambda path, task: lu.resume(path, task=task, samples=192).save(path),
        lambda path, task: train(task, samples=192, save=path, resume=True),
        lambda path, task: train(task, save=path, resume=True).save(path),
    ],
    ids=["resume", "Result.save", "restart", "finished"],
)
def test_run_with_other_weights_keeps_the_good_checkpoint(path, resume):
    train(start_script(1)).save(path)
    good = path.read_bytes()
    with pytest.warns(UserWarning) as caught:
        resume(path, start_script(2))
    assert sum(WARNING in str(warning.message) for warning in caught) == 1
    assert path.read_bytes() == good
    assert path.with_name("run.doubtful.pt").exists()


def test_intended_change_continues_under_a_new_path(path):
    train(start_script(1), save=path)
    new = path.with_name("new.pt")
    with pytest.warns(UserWarning, match=WARNING):
        trained = lu.resume(path, task=start_script(2), samples=192, save=new, save_every=32)
    assert_same(lu.resume(new, task=start_script(2)).model, trained.model)
    assert not lu.resume(new, task=start_script(2), samples=200, save=new).unsaved


def test_frozen_weights_that_changed_are_stored_and_need_no_warning(path):
    def decay(module, _):
        for parameter in module.parameters():
            parameter.data.mul_(0.9 if module.training else 1)

    trained = train(start_script(1, decay), save=path)
    assert_same(lu.resume(path, task=start_script(2, decay)).model, trained.model)


def test_older_checkpoint_that_trained_what_train_freezes_opens_whole(path):
    with patch.object(Probe, "train", nn.Module.train):
        trained = train(make_task(Probe), save=path)
    write(path, {key: value for key, value in read(path).items() if "frozen" not in key})
    with pytest.warns(UserWarning, match="stay trainable"):
        assert_same(lu.resume(path, task=make_task(Probe)).model, trained.model)
        for samples in (104, 112):
            assert lu.resume(path, task=make_task(Probe), samples=samples, save=path).samples == samples


def test_unused_original_of_a_peft_head_may_differ(path):
    def create_task():
        model = mlp()
        model[-1].original_module = nn.Linear(8, 3).requires_grad_(False)
        return make_task(model)

    train(create_task(), save=path)
    assert not train(create_task(), samples=192, save=path, resume=True).unsaved


@pytest.mark.parametrize(
    "wrap", [lambda x: lazy_clone(torch.quantize_per_tensor(x, 0.1, 0, torch.qint8)), lambda x: TwoTensor(0 * x, x)]
)
def test_quantized_and_wrapped_weights_are_hashed_by_value(wrap):
    first, same, other = hash_tensors([wrap(torch.full((3,), value)) for value in (1.0, 1.0, 2.0)])
    assert first == same != other


class Pooled(nn.Module):
    """A model whose frozen ``pooler`` is new in every job. ``use`` decides whether it affects the output."""

    def __init__(self, use):
        super().__init__()
        self.spare = nn.Linear(6, 6).requires_grad_(False)
        self.pooler = nn.Linear(6, 6, bias=False).requires_grad_(False)
        self.head = nn.Linear(6, 3)
        self.use = use
        nn.init.zeros_(self.head.weight)  # At first, the value of the loss depends on no other weight.

    def forward(self, x):
        with torch.no_grad():
            x = self.use(self, x.clone(), self.pooler(x))
        return self.head(x)


def write_to_view(model, x, pooled):
    x[:, 0] = pooled[:, 0]
    return x


NOISE = torch.Generator()
USES = {
    "unused": lambda model, x, pooled: x,
    "unused, with noise": lambda model, x, pooled: x + torch.rand(x.shape, generator=NOISE),
    "argmax": lambda model, x, pooled: x * pooled.argmax(1, keepdim=True),
    "branch": lambda model, x, pooled: x if pooled.sum() > 0 else -x,
    "NumPy": lambda model, x, pooled: torch.tensor(pooled.numpy()),
    "view": write_to_view,
    "evaluation": lambda model, x, pooled: x if model.training else pooled,
    "training": lambda model, x, pooled: pooled if model.training else x,
}


@pytest.mark.parametrize("use", USES)
def test_restarted_job_advances_its_checkpoint_unless_it_uses_other_weights(path, use):
    is_used = not use.startswith("unused")
    train(make_task(Pooled(USES[use])), samples=8, save=path)
    with warns_if(is_used, "frozen") as caught:
        train(make_task(Pooled(USES[use])), samples=16, save=path, resume=True)
    assert read(path)["samples"] == (8 if is_used else 16)
    assert not is_used or "'pooler.weight'" in str(caught[0].message)


def test_job_continues_after_replacing_the_checkpoint_as_the_warning_advises(path):
    train(start_script(1), samples=8, save=path)
    with pytest.warns(UserWarning, match="frozen") as caught:
        train(start_script(2), samples=16, save=path, resume=True)
    assert all(word in str(caught[0].message) for word in ("dtype", "rounding", ".doubtful"))
    path.with_name("run.doubtful.pt").replace(path)
    train(start_script(2), samples=24, save=path, resume=True)
    assert read(path)["samples"] == 24


def test_comparison_hashes_only_when_a_run_is_saved(path):
    with patch.object(copying, "hashlib", None):
        result = lu.compare(
            start_script(1), [lu.SGD()], samples=64, seeds=1, engine="threads", progress=False
        ).first_run
    result.model[0].weight.data += 1
    result.save(path)
    lu.resume(path, task=start_script(1))
    with pytest.warns(UserWarning, match=WARNING):
        lu.resume(path, task=start_script(2))
