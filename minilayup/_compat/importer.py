"""The import hook that resolves old module paths and adds old names to the current modules.

An old path yields the same module object as the current path, so ``isinstance`` and class references in pickles
keep working. Monkeypatching a renamed function requires its current name. Nothing is imported before it is used.
A module without old names, such as any of the core's, is left to Python's own finder and loader.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from inspect import getattr_static
from types import ModuleType
from typing import Any

from .modules import FORMER_PACKAGES, MOVED_MODULES
from .names import MOVED_NAMES, RENAMED_MEMBERS

PREFIX = "minilayup."


def install() -> None:
    """Register the import hook. It must precede Python's own, which would load a moved package's files twice."""
    sys.meta_path.insert(0, Finder())
    for name in ("minilayup", __name__):  # These were loaded before the hook.
        add_old_names(sys.modules[name])


def register_loaded_modules() -> None:
    """Register the modules that are already loaded under their old top-level paths.

    Otherwise ``import minilayup.compare`` would replace the function `minilayup.compare` with its module.
    """
    for old, new in MOVED_MODULES.items():
        if "." not in old and PREFIX + new in sys.modules:
            sys.modules[PREFIX + old] = sys.modules[PREFIX + new]


class Finder(MetaPathFinder):
    """A finder for old paths, and for the current modules that have old names."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith(PREFIX):
            return None
        relative = name.removeprefix(PREFIX)
        if relative in MOVED_MODULES:
            return ModuleSpec(name, AliasLoader())
        if relative in FORMER_PACKAGES:
            return ModuleSpec(name, FormerPackageLoader(), is_package=True)
        if not find_old_names(relative) and relative not in RENAMED_MEMBERS:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = CompatLoader(name, spec.loader.path)
        return spec


class AliasLoader(Loader):
    """A loader that substitutes the current module for an old path."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(PREFIX + MOVED_MODULES[module.__name__.removeprefix(PREFIX)])


class FormerPackageLoader(Loader):
    """A loader for a subpackage that no longer exists, whose attributes are the modules it used to contain."""

    def exec_module(self, module: ModuleType) -> None:
        add_old_names(module)


class CompatLoader(SourceFileLoader):
    """A source loader that adds a module's old names after executing it."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        add_old_names(module)


def find_old_names(path: str) -> dict[str, str]:
    """Return the former attributes and submodules of the module at ``path``, in the format of `MOVED_NAMES`."""
    targets = {} if path else {name: f"{name}:" for name in FORMER_PACKAGES}
    for old, new in MOVED_MODULES.items():
        parent, _, name = old.rpartition(".")
        if MOVED_MODULES.get(parent, parent) == path:
            targets[name] = f"{new}:"
    return targets | MOVED_NAMES.get(path, {})


def add_old_names(module: ModuleType) -> None:
    """Make a module's former attributes, submodules and class members available."""
    path = module.__name__.partition(".")[2]
    targets = find_old_names(path)

    def get_old_name(name: str) -> Any:
        if name not in targets:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        source, _, attribute = targets[name].rpartition(":")
        owner = import_module(PREFIX + source) if source else module
        return getattr(owner, attribute) if attribute else owner

    if targets:
        vars(module)["__getattr__"] = get_old_name
    for name, renamed in RENAMED_MEMBERS.get(path, {}).items():
        add_old_members(getattr(module, name), renamed)


def add_old_members(cls: Any, renamed: Mapping[str, str]) -> None:
    """Give a class's renamed members their old names too. A subclass may override a member under either name."""
    for old, new in renamed.items():
        member = getattr_static(cls, new, None)
        setattr(cls, old, member if callable(member) else forwarding_property(new))

    def link_overrides(subclass: Any) -> None:
        for old, new in renamed.items():
            if old in vars(subclass) and new not in vars(subclass):
                setattr(subclass, new, vars(subclass)[old])
            elif callable(vars(subclass).get(new)) and old not in vars(subclass):
                setattr(subclass, old, vars(subclass)[new])
        for child in subclass.__subclasses__():
            link_overrides(child)

    def init_subclass(subclass: type, /, **options: Any) -> None:
        super(cls, subclass).__init_subclass__(**options)
        link_overrides(subclass)

    for child in cls.__subclasses__():
        link_overrides(child)
    cls.__init_subclass__ = classmethod(init_subclass)


def forwarding_property(name: str) -> property:
    """Return a property that reads and writes the attribute ``name``."""
    return property(
        lambda self: getattr(self, name),
        lambda self, value: setattr(self, name, value),
        doc=f"Former name of `{name}`.",
    )
