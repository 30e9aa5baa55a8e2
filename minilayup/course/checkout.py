"""Finding a student's work in the ``notebooks/`` folder of a Git clone. Nothing here changes the clone.

One rule covers saved, staged, stashed, committed and conflicting files: a version of a file is the student's work
unless it came from a remote.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

CONFLICT_MARKER = re.compile(rb"(?m)^([<|>]{7} .*|={7}\r?$)")
INDEX_ENTRY = r"(\w+) (\d)\t([^\0]+)"  # Blob, stage and path, from `git ls-files --stage -z`.
TREE_ENTRY = r"blob (\w+)\t([^\0]+)"  # Blob and path, from `git ls-tree -z`.
LOG_ENTRY = r"(\w+) [AMT]\0([^\0]+)"  # New blob and path, from `git log --raw -z`.


class Checkout:
    """A clone of the repository. Without Git or a repository, it has no work and needs no cleanup.

    Args:
        root: The folder that contains ``notebooks/``. All paths are relative to it.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._remote_commits = self._query("rev-list --no-walk --ignore-missing --remotes FETCH_HEAD").split()

    def find_work(self) -> dict[str, list[bytes]]:
        """Return the student's versions of each file that Git knows, with the latest readable version first."""
        history = self._remote_commits or self._query("rev-list --max-parents=0 HEAD").split()
        # The commits that were made in this clone stay the student's after a push to a fork.
        own = self._list_changes("--walk-reflogs", "--grep-reflog=^commit:", "--grep-reflog=^commit .amend")
        published = set(self._list_changes("-m", *history)).difference(own)
        index = re.findall(INDEX_ENTRY, self._list("ls-files --stage"))

        entries = []
        for commit in self._list_local_commits():
            entries += re.findall(TREE_ENTRY, self._list("ls-tree -r", commit))
        if self._remote_commits:  # A merge may have dropped the last committed version.
            unpushed = self._list_changes("--branches", "--not", *history)
            entries += {path: (blob, path) for blob, path in reversed(unpushed)}.values()
        entries += [(blob, path) for blob, _, path in index]

        work = defaultdict(list)
        for blob, path in dict.fromkeys(entries):
            if (blob, path) not in published:
                work[path].append(self._read(blob, path))

        files = sorted({path for _, path in entries if (self._root / path).is_file()})
        for blob, path in zip(self._query("hash-object", *files).split(), files, strict=True):
            if (blob, path) not in published:
                saved = (self._root / path).read_bytes()
                sides = [self._read(side, path) for side, stage, name in index if name == path and stage != "0"]
                if _is_unedited_conflict(saved, sides):
                    work.setdefault(path, sides[-2:])  # Either side may have been pushed from another clone.
                else:
                    work[path].insert(0, saved)
        return {path: sorted(versions, key=has_conflict) for path, versions in work.items()}

    def advise_cleanup(self, copied: list[str]) -> list[str]:
        """Return the commands after which work in ``notebooks/`` no longer blocks ``git pull``.

        Args:
            copied: The files whose versions are all safe elsewhere. The commands discard no change to any other file.
        """
        merged = self._query("rev-parse --quiet --verify MERGE_HEAD")
        rebase_file = self._root / self._query("rev-parse --git-path rebase-merge/head-name")
        rebased = rebase_file.read_text("utf-8").strip().removeprefix("refs/heads/") if rebase_file.is_file() else ""
        tip = self._query("rev-parse --short", rebased or "HEAD")
        base = self._query("merge-base", merged or "HEAD", *self._remote_commits)  # The latest release that was pulled.
        commits = self._query("rev-list", tip, "--not", base)
        is_unpushed = commits == self._query("rev-list", tip, "--not", *self._remote_commits)

        if is_unpushed and self._list_changes(tip, "--not", base):
            # Unlike aborting the pull, this leaves all files as they are, including those of the new release.
            commands = [["branch", "--force", f"my-work-{tip}", tip], ["reset", "--quiet", base]]
            if rebased:
                commands += [["rebase", "--quit"], ["checkout", "--quiet", "-B", rebased]]
            commands += self._restore(base, copied)
        elif merged:  # Pushed commits must stay, so finish the merge.
            conflicts = self._list("diff --name-only --relative --diff-filter=U").split("\0")
            if commands := self._restore(merged, [path for path in copied if path in conflicts]):
                commands.append(["commit", "--no-edit"])
        else:
            commands = [] if rebased else self._restore("HEAD", copied)
        return [shlex.join(["git", *command]) for command in commands]

    def _restore(self, commit: str, copied: list[str]) -> list[list[str]]:
        """Return the Git arguments that give copied and deleted files the state that they have in a commit."""
        diff = "diff --name-only --relative --no-renames"
        changed = set((self._list(diff, commit) + self._list(diff, "--cached", commit)).split("\0"))
        files = [path for path in sorted(changed) if path in copied or not (self._root / path).exists()]
        originals = self._list("ls-tree -r --name-only", commit).split("\0")
        commands = []
        if added := [path for path in files if path not in originals]:
            commands.append(["reset", "--quiet", commit, "--", *added])
        if edited := [path for path in files if path in originals]:
            commands.append(["restore", f"--source={commit}", "--staged", "--worktree", *edited])
        return commands

    def _list_local_commits(self) -> list[str]:
        """Return the stashes and the tips of the branches, newest first. A pull may be holding another stash."""
        stashes = self._query("stash list --format=%H").split()
        untracked = [f"{stash}^3" for stash in stashes]
        command = "rev-list --no-walk --ignore-missing MERGE_AUTOSTASH rebase-merge/autostash"
        return self._query(command, *stashes, *untracked, "--branches", "HEAD").split()

    def _list_changes(self, *arguments: str) -> list[tuple[str, str]]:
        """Return the blob and path of each file that the commits of ``git log`` have written, newest first."""
        log = self._list("log --raw --root --full-history --relative --no-abbrev --no-renames", *arguments)
        return re.findall(LOG_ENTRY, log)

    def _list(self, command: str, *arguments: str) -> str:
        """Return what a command reports about ``notebooks/``, with unquoted paths that each end in a null byte."""
        return self._query(command, "-z", *arguments, "--", "notebooks")

    def _query(self, command: str, *arguments: str) -> str:
        """Return the output of a Git command. It is empty if Git, the repository or a revision does not exist."""
        if not shutil.which("git"):
            return ""
        done = subprocess.run(["git", *command.split(), *arguments], cwd=self._root, capture_output=True)
        return os.fsdecode(done.stdout).strip()

    def _read(self, blob: str, path: str) -> bytes:
        """Return a stored version of a file, with the line endings that it has when it is checked out."""
        return subprocess.check_output(["git", "cat-file", "--filters", f"--path={path}", blob], cwd=self._root)


def has_conflict(content: bytes) -> bool:
    """Return whether a file has conflict markers, which make a notebook unreadable."""
    return b"<<<<<<< " in content


def _is_unedited_conflict(content: bytes, sides: list[bytes]) -> bool:
    """Return whether a file has only conflict markers and the lines of the versions that Git tried to merge."""
    lines = set(CONFLICT_MARKER.sub(b"", content).splitlines())
    return has_conflict(content) and lines <= {b"", *b"\n".join(sides).splitlines()}
