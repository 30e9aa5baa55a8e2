"""The decision whether a lesson's exercise parameters come from the key, or are the same for the whole class.

The grade book remembers a class's parameters for each lesson. They come from ``--numbers``, or else they are inferred
from the first notebooks that state any. Individual parameters are derived from the key in every run, because the key is
never stored.

An instructor may keep the key set all term, so it does not say what was handed out. Only the notebooks do, and a single
notebook from a class-wide handout looks just like an individual one whose author has replaced the parameters. Its grade
therefore stays open, unless the lesson is known to be class-wide. With a key, that takes three students' notebooks that
agree. If a lesson has individual handouts, the grade book remembers ``--numbers`` for it only with ``--again``.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ...errors import ArgumentError
from ..lesson import Numbers
from .conditions import PASS_NUMBERS
from .enrollment import Enrollment
from .judge import Judgment
from .notebook import Notebook
from .parameters import complete_parameters, derive_key_check, select_parameters
from .records import MISMATCH_NOTE, OPEN_NOTE
from .settings import Settings

MIN_AUTHORS = 3  # Fewer notebooks with parameters that the key does not explain may well be copies.

ReadGraded = Callable[[str], Iterable[Notebook]]


@dataclass(frozen=True)
class Work:
    """A notebook to grade.

    Attributes:
        notebook: The notebook.
        author: The `Student.id` of its author.
        fits_key: Whether it states the exercise parameters that the key gives its author.
    """

    notebook: Notebook
    author: str
    fits_key: bool


def settle_parameters(
    works: Sequence[Work], settings: Settings, enrollment: Enrollment, read_graded: ReadGraded
) -> list[str]:
    """Record in the enrollment which parameters a download is graded with. See also `is_keyed`.

    Args:
        works: The notebooks to grade.
        settings: The options of the run.
        enrollment: The class.
        read_graded: Returns the notebooks that earlier runs have graded for a lesson.

    Returns:
        The lessons whose remembered parameters have been replaced by others.

    Raises:
        ArgumentError: If the notebooks need a key or parameters that the instructor has not passed.
    """
    if not settings.key and (individual := [work.notebook.origin for work in works if work.notebook.is_individual]):
        raise ArgumentError(
            f"{individual[0]!r} is an individual handout, so nothing was graded. Pass the key of its export with --key "
            "or MINILAYUP_KEY, and no --numbers. If it is from another course, remove it from the download."
        )
    changed = []
    for lesson in sorted({work.notebook.lesson for work in works}):
        own = [work for work in works if work.notebook.lesson == lesson]
        earlier = enrollment.parameters.get(lesson)
        if settings.numbers is not None:
            # One student's class-wide handout must not offer its parameters to those with individual handouts.
            if settings.again or not _has_individual_handouts(lesson, enrollment):
                enrollment.parameters[lesson] = select_parameters(settings.numbers, lesson)
                _enforce(lesson, "--numbers", enrollment)
        elif settings.key:
            _settle_with_key(lesson, own, enrollment, read_graded)
        elif earlier is None:
            _infer(lesson, [work.notebook for work in own], enrollment, read_graded)

        current = enrollment.parameters.get(lesson)
        if earlier is not None and (current is None or not _agree(earlier, current, lesson)):
            changed.append(lesson)
    return changed


def is_keyed(lesson: str, settings: Settings, enrollment: Enrollment) -> bool:
    """Return whether a run derives a lesson's parameters from the key, once `settle_parameters` has been called."""
    return bool(settings.key) and lesson not in enrollment.parameters


def _settle_with_key(lesson: str, works: Sequence[Work], enrollment: Enrollment, read_graded: ReadGraded) -> None:
    """Record that a lesson's handouts are individual or class-wide, if its notebooks show either."""
    shared = enrollment.parameters.get(lesson)
    is_enforced = lesson in enrollment.enforced_lessons
    if shared is None and not is_enforced:
        shared = _find_agreement(lesson, works, read_graded)

    def is_individual(work: Work) -> bool:
        # An editor may have dropped the mark. However, the key may also give a student the class's parameters.
        is_distinct = shared is None or not (is_enforced or _agree(work.notebook.parameters, shared, lesson))
        return work.notebook.is_individual or (work.fits_key and is_distinct)

    if any(map(is_individual, works)):
        enrollment.parameters.pop(lesson, None)
        _enforce(lesson, "--key", enrollment)
    elif shared is not None:
        enrollment.parameters[lesson] = shared


def _find_agreement(lesson: str, works: Sequence[Work], read_graded: ReadGraded) -> Numbers | None:
    """Return the parameters that all notebooks state, if the key gives enough of their authors other ones."""
    stating = [work for work in works if _is_stating(work.notebook)]
    if len({work.author for work in stating if not work.fits_key}) < MIN_AUTHORS:
        return None
    first, *others = [*(work.notebook for work in stating), *filter(_is_stating, read_graded(lesson))]
    return first.parameters if all(_agree(first.parameters, other.parameters, lesson) for other in others) else None


def _has_individual_handouts(lesson: str, enrollment: Enrollment) -> bool:
    is_enforced = lesson in enrollment.enforced_lessons and "--key" in enrollment.parameter_options
    return is_enforced and lesson not in enrollment.parameters


def _enforce(lesson: str, option: str, enrollment: Enrollment) -> None:
    enrollment.enforced_lessons = sorted({*enrollment.enforced_lessons, lesson})
    enrollment.parameter_options = sorted({*enrollment.parameter_options, option})


def _is_stating(notebook: Notebook) -> bool:
    return notebook.parameters is not None and complete_parameters(notebook.parameters, notebook.lesson) is not None


def _agree(first: Numbers | None, second: Numbers | None, lesson: str) -> bool:
    return complete_parameters(first, lesson) == complete_parameters(second, lesson)


def _infer(lesson: str, notebooks: Sequence[Notebook], enrollment: Enrollment, read_graded: ReadGraded) -> None:
    """Remember the parameters of the first notebook that states valid ones, if there is any."""

    def reject(reason: str) -> ArgumentError:
        return ArgumentError(
            f"Nothing was graded, because the exercise parameters of lesson {lesson} are unknown, and {reason}. "
            "Pass the --key or --numbers of the export. If it had neither, write the defaults with "
            "'minilayup course numbers --write numbers.json', and pass that file."
        )

    if lesson in enrollment.enforced_lessons:
        raise reject("an earlier run enforced them")

    # An earlier release has graded notebooks without remembering their parameters.
    first = next(filter(_is_stating, read_graded(lesson)), None)
    if first is None:
        stating = list(filter(_is_stating, notebooks))
        if not stating:
            return
        if enrollment.parameter_options and any(notebook.parameters for notebook in stating):
            raise reject("an earlier run enforced them")
        first = stating[0]
        for notebook in stating:
            if not _agree(notebook.parameters, first.parameters, lesson):
                raise reject(f"they differ between {first.origin!r} and {notebook.origin!r}")
    enrollment.parameters[lesson] = first.parameters or {}


def list_disagreements(notebook: Notebook, notes: Sequence[str], enrollment: Enrollment) -> list[str]:
    """Return the note that leaves a grade open if the class's parameters are inferred, and the notebook has others.

    Args:
        notebook: The notebook.
        notes: The notes from running it. They decide if its setup cell does not state its parameters.
        enrollment: The class.
    """
    lesson = notebook.lesson
    if notebook.parameters is None:
        differs = MISMATCH_NOTE.format(lesson=lesson) in notes
    else:
        differs = not _agree(notebook.parameters, enrollment.parameters.get(lesson), lesson)
    if not differs or lesson in enrollment.enforced_lessons:
        return []
    return [f"{OPEN_NOTE}the notebook has other exercise parameters than the rest of the class. {PASS_NUMBERS}"]


def list_key_doubts(notebook: Notebook, key: str, numbers: Numbers, judgment: Judgment) -> list[str]:
    """Return the note that leaves a grade open if a notebook's handout may not have been exported with the key.

    Args:
        notebook: The notebook.
        key: The key of the run.
        numbers: The parameters that it was graded with.
        judgment: The result. It decides if the notebook's setup cell does not state its parameters.
    """
    if notebook.parameters is None:
        verdicts = [verdict for id, verdict in judgment.verdicts.items() if id in numbers]
        may_differ = any(verdict.tried and not verdict.passed for verdict in verdicts)
    else:
        may_differ = not _agree(notebook.parameters, numbers, notebook.lesson)
    if may_differ and notebook.key_check not in ("", derive_key_check(key)):
        return [f"{OPEN_NOTE}the notebook's handout was exported with another key than the grader was given"]
    if notebook.is_individual or not may_differ:
        return []
    cause = "the notebook may be from a handout for the whole class, to which the key does not apply"
    return [f"{OPEN_NOTE}{cause}. {PASS_NUMBERS}, unless this student got an individual handout"]
