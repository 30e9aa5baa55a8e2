"""Programs written for an earlier layout of the package find everything at its old address."""

import subprocess
import sys
from importlib import import_module

import pytest

import minilayup as lu
from minilayup._compat.modules import MOVED_MODULES

MOVED = {f"minilayup.{a}": f"minilayup.{b}" for a, b in MOVED_MODULES.items()}

# All modules that stood directly in minilayup/ at commit 9e1a84e, which is the first release that is to stay usable.
FIRST = """
augment baselines bench bench_accuracy bench_hosts bench_memory bench_processes bias budget checkpoint cli clocks
compare comparison costs critical data datasets device doctor engine errors evaluate exchanges flops footprint frames
gather gossip group hooks hosts inbox launch measure measured meeting memory mesh models network observe own_layup
own_loop parallel pending picture plan preflight process processes progress push queues race recipe rendezvous replica
report result resume rules run segments significance sweep table tasks theory threads topology trace transport trials
view watch wire worker""".split()

# What its README, docs and notebooks take from them.
TAKEN = {
    "bench": "batches_of in_a_program make_run ratios thread_seconds",
    "bias": "gradient_bias",
    "costs": "measure",
    "critical": "critical_rate",
    "data": "load_fashion_mnist",
    "device": "GPU",
    "doctor": "findings report",
    "flops": "measured_peak utilisation",
    "footprint": "Saved allocated footprint gradient_memory live_activations",
    "hooks": "Gradients",
    "measure": "ages",
    "picture": "COLOURS DASHES MARKERS STYLE canvas render",
    "report": "curves",
    "table": "Table",
    "theory": "delay_border delayed_descent hogwild_staleness progress_shares speed_up",
    "view": "View",
}


@pytest.mark.parametrize("name", FIRST)
def test_every_old_module_is_the_one_that_is_used_today(name: str) -> None:
    old = import_module(f"minilayup.{name}")
    assert old is import_module(MOVED.get(f"minilayup.{name}", f"minilayup.{name}"))
    assert old is sys.modules[f"minilayup.{name}"]
    assert all(hasattr(old, taken) for taken in TAKEN.get(name, "").split())


def test_old_modules_are_found_without_an_import_and_public_functions_stay() -> None:
    code = f"""
import minilayup as lu
public = {{name: getattr(lu, name) for name in lu.__all__}}
for old in {[old for old in MOVED if old.count(".") == 1]}:
    assert getattr(lu, old.split(".")[1])  # a public function, or else the module
import minilayup.launch, minilayup.compare, minilayup.sweep, minilayup.engine, minilayup.bench_hosts
from minilayup import bench, costs, device
assert all(getattr(lu, name) is value for name, value in public.items())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_a_name_that_never_was_is_refused_as_python_does() -> None:
    with pytest.raises(AttributeError, match="module 'minilayup' has no attribute 'gossips'"):
        lu.gossips  # noqa: B018
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'minilayup\.gossips'"):
        import_module("minilayup.gossips")
