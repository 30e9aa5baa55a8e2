"""The exercise parameters that a whole class shares, which the grade book remembers for each lesson.

They come from ``--numbers``, or else they are inferred from the first notebooks that state any. Individual parameters
are derived from the key in every run, because the key is never stored.
"""

from collections.abc import Callable, Iterable, Sequence

from ...errors import ArgumentError
from .conditions import PASS_NUMBERS
from .enrollment import Enrollment
from .notebook import Notebook
from .parameters import complete_parameters, select_parameters
from .records import MISMATCH_NOTE, OPEN_NOTE
from .settings import Settings


def settle_parameters(
    notebooks: Sequence[Notebook],
    settings: Settings,
    enrollment: Enrollment,
    read_graded: Callable[[str], Iterable[Notebook]],
) -> list[str]:
    """Record in the enrollment which parameters a download is graded with.

    Args:
        notebooks: The notebooks to grade.
        settings: The options of the run.
        enrollment: The class.
        read_graded: Returns the notebooks that earlier runs have graded for a lesson.

    Returns:
        The lessons whose remembered parameters ``--numbers`` has replaced by others.

    Raises:
        ArgumentError: If the notebooks need a key or parameters that the instructor has not passed, or need no key.
    """
    if not settings.key and (individual := [notebook.origin for notebook in notebooks if notebook.is_individual]):
        raise ArgumentError(
            f"{individual[0]!r} is an individual handout, so nothing was graded. Pass the key of its export with --key "
            "or MINILAYUP_KEY, and no --numbers. If it is from another course, remove it from the download."
        )
    lessons = sorted({notebook.lesson for notebook in notebooks})
    if not settings.parameter_option:
        for lesson in lessons:
            if lesson not in enrollment.parameters:
                _infer(lesson, [each for each in notebooks if each.lesson == lesson], enrollment, read_graded)
        return []

    shared = [lesson for lesson in lessons if lesson in enrollment.parameters]
    if settings.key and shared and not settings.again and not any(notebook.is_individual for notebook in notebooks):
        raise ArgumentError(
            f"Nothing was graded, because lesson {shared[0]} has the same exercise parameters for the whole class. "
            "Omit --key and unset MINILAYUP_KEY. If its handouts did have a key, pass --again."
        )

    enrollment.enforced_lessons = sorted({*enrollment.enforced_lessons, *lessons})
    enrollment.parameter_options = sorted({*enrollment.parameter_options, settings.parameter_option})
    changed = []
    for lesson in lessons:
        earlier = enrollment.parameters.pop(lesson, None)
        if settings.numbers is not None:
            current = enrollment.parameters[lesson] = select_parameters(settings.numbers, lesson)
            if earlier is not None and complete_parameters(earlier, lesson) != complete_parameters(current, lesson):
                changed.append(lesson)
    return changed


def _infer(
    lesson: str, notebooks: Sequence[Notebook], enrollment: Enrollment, read_graded: Callable[[str], Iterable[Notebook]]
) -> None:
    """Remember the parameters of the first notebook that states valid ones, if there is any."""

    def is_stating(notebook: Notebook) -> bool:
        return notebook.parameters is not None and complete_parameters(notebook.parameters, lesson) is not None

    def reject(reason: str) -> ArgumentError:
        return ArgumentError(
            f"Nothing was graded, because the exercise parameters of lesson {lesson} are unknown, and {reason}. "
            "Pass the --key or --numbers of the export. If it had neither, write the defaults with "
            "'minilayup course numbers --write numbers.json', and pass that file."
        )

    if lesson in enrollment.enforced_lessons:
        raise reject("an earlier run enforced them")

    # An earlier release has graded notebooks without remembering their parameters.
    first = next(filter(is_stating, read_graded(lesson)), None)
    if first is None:
        stating = list(filter(is_stating, notebooks))
        if not stating:
            return
        if enrollment.parameter_options and any(notebook.parameters for notebook in stating):
            raise reject("an earlier run enforced them")
        first = stating[0]
        for notebook in stating:
            if complete_parameters(notebook.parameters, lesson) != complete_parameters(first.parameters, lesson):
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
        shared = enrollment.parameters.get(lesson)
        differs = complete_parameters(notebook.parameters, lesson) != complete_parameters(shared, lesson)
    if not differs or lesson in enrollment.enforced_lessons:
        return []
    return [f"{OPEN_NOTE}the notebook has other exercise parameters than the rest of the class. {PASS_NUMBERS}"]
