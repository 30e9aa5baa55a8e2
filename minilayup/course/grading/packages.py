"""Discovery of the project's package among the files of a submission."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from .project import PACKAGE, PROJECT, list_modules

SOLUTION = ("solutions", PROJECT, PACKAGE)  # A student who submits a clone of the repository includes it.
SKIPPED_FOLDERS = {".ipynb_checkpoints", "site-packages"}


@dataclass(frozen=True)
class Package:
    """A submitted copy of the project's package, which may have only the files that its author changed.

    Attributes:
        name: A name that tells it from the submission's other copies, such as "backup/mylayup".
        files: Its files by their paths inside the package.
    """

    name: str
    files: Mapping[Path, Path]


def find_packages(files: Mapping[Path, Path]) -> list[Package]:
    """Return a package for each folder, whatever its name, that has one of the project's modules.

    Args:
        files: The submitted files, by their paths as their author named them.
    """
    files = {path: file for path, file in files.items() if SKIPPED_FOLDERS.isdisjoint(path.parts)}
    folders = {path.parent for path in files if path.name in list_modules()}
    folders = {folder for folder in folders if folder.parts[-len(SOLUTION) :] != SOLUTION}
    if any(folder.name == PACKAGE for folder in folders):  # Other packages, such as minilayup, share a module's name.
        expected = {*list_modules(), "__init__.py"}
        foreign = {path.parent for path in files if path.suffix == ".py" and path.name not in expected}
        folders = {folder for folder in folders if folder.name == PACKAGE or folder not in foreign}
    packages = []
    for folder in sorted(folders):
        is_subpackage = folder.name != PACKAGE and any(parent.name == PACKAGE for parent in folders & {*folder.parents})
        if not is_subpackage:
            own = {path.relative_to(folder): file for path, file in files.items() if path.is_relative_to(folder)}
            packages.append(Package(folder.as_posix() if folder.name else PACKAGE, own))
    return packages
