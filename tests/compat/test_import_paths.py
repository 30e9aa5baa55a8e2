"""Old import paths and names resolve to the current objects."""

import pickle
import subprocess
import sys
from importlib import import_module
from importlib.machinery import SourceFileLoader

import pytest

import minilayup as lu
from minilayup._compat.importer import add_old_members
from minilayup._compat.modules import MOVED_MODULES
from minilayup._compat.names import MOVED_NAMES, RENAMED_MEMBERS
from tests.compat.api_snapshot import members


def test_old_path_imports_the_current_module():
    for old, new in MOVED_MODULES.items():
        module = import_module(f"minilayup.{old}")
        assert module is import_module(f"minilayup.{new}")
        assert module is sys.modules[f"minilayup.{old}"]
        assert module.__spec__.name == f"minilayup.{new}"


def test_every_old_name_has_a_target():
    for path, names in MOVED_NAMES.items():
        module = import_module(f"minilayup.{path}")
        assert [name for name in names if not hasattr(module, name)] == [], path
    for path, classes in RENAMED_MEMBERS.items():
        for name, renamed in classes.items():
            cls = getattr(import_module(f"minilayup.{path}"), name)
            assert set(renamed.values()) <= {*members(cls), *dir(cls)}, name


@pytest.mark.slow
def test_old_paths_resolve_as_attributes_and_do_not_shadow_functions():
    code = f"""
from importlib import import_module
from operator import attrgetter
import minilayup as lu
exported = {{name: getattr(lu, name) for name in lu.__all__}}
import minilayup.figures.race_in_small, minilayup.cli
for old in {list(MOVED_MODULES)}:
    assert attrgetter(old)(lu)
    import_module("minilayup." + old)
from minilayup import bench, costs, device
assert all(getattr(lu, name) is value for name, value in exported.items())
for new in {[new for new in MOVED_MODULES.values() if "." in new]}:
    assert attrgetter(new)(lu) is import_module("minilayup." + new), new
"""
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120)
    assert process.returncode == 0, process.stderr


def test_modules_without_old_names_use_pythons_loader():
    names = [name for name in sys.modules if name.startswith("minilayup.core")]
    assert len(names) > 5
    assert {type(sys.modules[name].__loader__) for name in [*names, "minilayup.train"]} == {SourceFileLoader}


def test_pickle_with_old_path_loads():
    assert pickle.loads(b"cminilayup.methods.diloco\nDiLoCo\n.") is lu.DiLoCo


def test_unknown_name_raises_the_usual_errors():
    with pytest.raises(AttributeError, match="module 'minilayup' has no attribute 'gossips'"):
        lu.gossips  # noqa: B018
    with pytest.raises(ModuleNotFoundError, match=r"No module named 'minilayup\.gossips'"):
        import_module("minilayup.gossips")


def test_renamed_members_can_be_read_written_and_overridden():
    class Base:
        def __init__(self):
            self.count = 1

        def compute(self):
            return self.count

    add_old_members(Base, {"old_count": "count", "old_compute": "compute"})

    class Current(Base):
        def compute(self):
            return super().compute() + 10

    class Old(Current):
        def old_compute(self):
            return super().old_compute() + 100

    instance = Old()
    instance.old_count += 1
    assert instance.count == 2
    assert instance.compute() == instance.old_compute() == 112
