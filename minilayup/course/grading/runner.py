"""Parallel, resumable grading of the matched submissions of a download."""

import hmac
from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from threading import Event

from ...experiments.parallel import iter_completed
from ...host.limits import count_usable_cores, read_available_memory
from ..lesson import LESSONS, Numbers
from .checker import Checker
from .class_parameters import is_keyed, list_disagreements, list_key_doubts
from .confinement import check_confinement
from .contents import open_submission, open_working_folder
from .doubts import list_doubts
from .download import Download
from .enrollment import Enrollment
from .gradebook import Gradebook
from .judge import Judgment, SetupFailed, judge
from .labels import MOODLE
from .migration import iter_legacy_digests
from .notebook import Notebook
from .overrides import Overrides
from .parameters import complete_parameters, derive_parameters, select_parameters
from .project import PROJECT
from .project_judge import ProjectJudge
from .records import GradedNotebook, StudentRecord
from .settings import Settings
from .submissions import Submission
from .text import to_printable
from .workspace import create_workspace, get_tag_prefix, kill_processes

MAX_SETUP_FAILURES = 3  # After this many in a row for a lesson, its other notebooks are left for the next run.
JOB_BYTES = 1.5e9  # The memory for one notebook. Lesson 02 needs 1.15 GB.

OnGraded = Callable[[StudentRecord, int], None]


def grade_download(download: Download, book: Gradebook, settings: Settings, on_graded: OnGraded) -> list[StudentRecord]:
    """Grade every matched submission that is new, has changed or has no final grade, and add it to the grade book.

    Args:
        download: The matched submissions.
        book: The grade book to update.
        settings: The options.
        on_graded: Called with each record, once it is saved, and the number of submissions remaining.

    Returns:
        The records of the submissions that this call graded or failed to grade, with their overrides.

    Raises:
        ArgumentError: If there is a submission to run, but it cannot be confined.
    """
    history = _History(book)
    overrides = Overrides(book, download.resolutions)
    jobs = _plan_jobs(download, history, overrides, settings)
    if jobs and settings.limits.is_confined:
        with create_workspace(is_confined=True) as workspace:
            check_confinement(workspace.prefix, workspace.environment)

    num_threads = max(1, min(len(jobs), settings.jobs or _count_default_jobs()))
    records = []
    with Checker() as checker, ThreadPoolExecutor(num_threads) as pool:
        grader = _Grader(settings, download.enrollment, checker, num_threads)
        try:
            futures = [pool.submit(grader.grade, job) for job in jobs]
            for future in iter_completed(futures):
                saved = history.add(future.result(), settings.again)
                records.append(overrides.apply(saved, download.enrollment.editions))
                on_graded(records[-1], len(futures) - len(records))
        except BaseException:  # Includes Ctrl-C. Saved records remain, so the same call resumes later.
            grader.stop.set()
            pool.shutdown(wait=False, cancel_futures=True)
            kill_processes(get_tag_prefix())
            raise
    return records


def _count_default_jobs() -> int:
    return max(1, min(count_usable_cores(), int(read_available_memory() / JOB_BYTES)))


@dataclass(frozen=True)
class _Job:
    """A submission to grade.

    Attributes:
        submission: Its files.
        record: Its record, with the author but without results.
        seeds: The seeds that the author's handout may have been exported with. Empty if the author is on no roster.
        legacy_seeds: Further seeds that a handout of an earlier release may have used.
        graded_lessons: The lessons for which these files already have results.
    """

    submission: Submission
    record: StudentRecord
    seeds: list[str]
    legacy_seeds: list[str]
    graded_lessons: Container[str]

    def compute_digest(self, settings: Settings, has_mismatch: bool) -> str:
        """Hash the files together with the settings that affect their points."""
        numbers = (
            [] if settings.numbers is None else [select_parameters(settings.numbers, lesson) for lesson in LESSONS]
        )
        # Each Moodle worksheet adds a legacy seed, which matters only if the notebook fit none of the earlier seeds.
        seeds = self.seeds + self.legacy_seeds if has_mismatch else self.seeds
        message = repr((self.record.fingerprint, sorted(settings.lessons), numbers, seeds if settings.key else []))
        return hmac.new(settings.key.encode(), message.encode(), "sha256").hexdigest()


def _plan_jobs(download: Download, history: _History, overrides: Overrides, settings: Settings) -> list[_Job]:
    """Return a job for each submission that needs grading, and update the author and assignment of the others."""
    jobs = []
    reassigned = []
    for submission, match in zip(download.submissions, download.matches):
        if match.student is None:
            continue
        record = replace(match.record, identity=match.student.id)
        seeds, legacy_seeds = download.resolutions.list_seeds(match.student)
        previous = history.book.records.get(record.key)
        graded_lessons = previous.confirm().best if previous else ()
        job = _Job(submission, record, seeds, legacy_seeds if seeds else [record.number or record.name], graded_lessons)

        if previous is None:
            is_graded = _is_graded_in_format_1(job, history.list_earlier(record), settings)
        else:
            digests = (job.compute_digest(settings, has_mismatch) for has_mismatch in (False, True))
            # A digest covers the whole file of --numbers, of which the grade book remembers only the graded lessons.
            remembered = () if settings.parameter_option else download.enrollment.enforced_lessons
            settled = overrides.apply(previous, download.enrollment.editions)
            is_remembered = bool(record.lessons) and record.lessons <= settled.best.keys() & remembered
            is_graded = settled.status == "graded" and (is_remembered or any(map(previous.has_digest, digests)))
        if settings.again or not is_graded:
            jobs.append(job)
        elif previous is not None:
            assignment = record.assignment if record.platform == MOODLE else previous.assignment
            if (updated := replace(previous, identity=record.identity, assignment=assignment)) != previous:
                reassigned.append(updated)
    history.book.write(reassigned)
    return jobs


def _is_graded_in_format_1(job: _Job, earlier: Sequence[StudentRecord], settings: Settings) -> bool:
    records = [record for record in earlier if not record.fingerprint]
    if not records:
        return False
    digests = iter_legacy_digests(job.submission, job.seeds + job.legacy_seeds, settings)
    try:
        return any(record.has_digest(digest) for digest in digests for record in records)
    except OSError:  # Grading reports the error.
        return False


class _History:
    """A grade book with an index of the records that have the same label."""

    def __init__(self, book: Gradebook) -> None:
        self.book = book
        self._keys: defaultdict[tuple[str, str], list[tuple[str, str, str]]] = defaultdict(list)
        for record in book:
            self._keys[record.name, record.number].append(record.key)

    def list_earlier(self, record: StudentRecord) -> list[StudentRecord]:
        """Return the records from before this run that have the same label and author, but other files."""
        records = (self.book.records[key] for key in self._keys[record.name, record.number] if key != record.key)
        return [other for other in records if other.identity == record.identity]

    def add(self, record: StudentRecord, again: bool) -> StudentRecord:
        """Save a result. With ``again``, it replaces the earlier versions of the submission for the same lessons."""
        if not record.digest:  # An incomplete result replaces nothing.
            return self.book.add(record)
        is_reassigned = self.book.records.get(record.key, record).identity != record.identity
        saved = self.book.add(record, may_lower=again or is_reassigned)

        for other in self.list_earlier(record):
            updated = other if other.fingerprint else replace(other, notes=[])  # Format 1 kept only the latest notes.
            # Files under the same name in another folder, such as one for email, are a separate submission.
            if again and (other.platform or other.source in ("", record.source)):
                updated = replace(updated, books=record.drop_regraded(other.books))
                if other.open_lessons and not updated.open_lessons:
                    updated = updated.confirm()
            if updated != other:
                self.book.write([updated])
        return saved


class _Grader:
    """The part of a run that executes in the worker threads.

    Attributes:
        settings: The options.
        enrollment: The class.
        checker: The checker of the answers that are plain data.
        stop: An event that cancels grading.
        project_judge: The judge of the project's packages.
        setup_failures: The latest consecutive failures of each lesson's setup.
    """

    def __init__(self, settings: Settings, enrollment: Enrollment, checker: Checker, num_threads: int) -> None:
        self.settings = settings
        self.enrollment = enrollment
        self.checker = checker
        self.stop = Event()
        self.project_judge = ProjectJudge(settings.limits, num_threads, self.stop)
        self.setup_failures: defaultdict[str, list[str]] = defaultdict(list)

    def grade(self, job: _Job) -> StudentRecord:
        """Grade a submission. If that fails, the record keeps the finished notebooks and is retried on the next run."""
        books: list[GradedNotebook] = []
        is_project = PROJECT in self.settings.lessons
        try:
            with open_submission(job.submission, is_project) as contents:
                notes = contents.notes
                for package in contents.packages if is_project else ():
                    books.append(self.project_judge.judge(package))
                for notebook in contents.notebooks:
                    if self.settings.is_selected(notebook.lesson):
                        books.append(self._grade_notebook(job, notebook))
                    elif notebook.lesson not in job.graded_lessons:
                        notes.append(f"{notebook.file.name} was skipped: lesson {notebook.lesson} is not being graded")
        except Exception as error:  # One failure, such as no memory for a kernel, must not stop the whole class.
            if self.stop.is_set():
                raise
            note = f"grading failed and will be retried on the next run ({type(error).__name__}: {error})"
            return replace(job.record, status="failed", books=books, notes=[note])

        if contents.is_oversized:  # The file that was left out may be worth points.
            return replace(job.record, status="failed", books=books, notes=notes)

        has_mismatch = any(each.parameters not in self._list_parameters(job, each) for each in contents.notebooks)
        digest = job.compute_digest(self.settings, has_mismatch)
        books = [replace(notebook, digest=digest) for notebook in books]
        return replace(job.record, digest=digest, books=books, notes=notes)

    def _grade_notebook(self, job: _Job, notebook: Notebook) -> GradedNotebook:
        failures = self.setup_failures[notebook.lesson]
        if len(failures) >= MAX_SETUP_FAILURES:
            raise SetupFailed(failures[-1])

        results = []
        with open_working_folder(job.submission, notebook) as folder:
            for numbers in self._list_parameters(job, notebook):
                try:
                    judgment = judge(
                        notebook.lesson,
                        notebook.code,
                        source_folder=folder,
                        limits=self.settings.limits,
                        numbers=numbers,
                        stop=self.stop,
                        ids=notebook.ids,
                        checker=self.checker,
                    )
                except SetupFailed as error:
                    self.setup_failures[notebook.lesson].append(str(error))
                    raise
                results.append(self._build_result(notebook, numbers, judgment))
        self.setup_failures[notebook.lesson] = []  # Other threads may still be reading the old list.
        return max(results, key=lambda result: (result.points, result.is_open))

    def _build_result(self, notebook: Notebook, numbers: Numbers, judgment: Judgment) -> GradedNotebook:
        """Return the result of a run with the parameters ``numbers``, including any reasons to leave it open."""
        if is_keyed(notebook.lesson, self.settings, self.enrollment):
            disagreements = list_key_doubts(notebook, self.settings.key, numbers, judgment)
        else:
            disagreements = list_disagreements(notebook, judgment.notes, self.enrollment)
        notes = notebook.notes + judgment.notes + list_doubts(notebook, judgment) + disagreements
        file = to_printable(notebook.file.name)
        result = GradedNotebook(notebook.lesson, file, judgment.verdicts, notes, origin=to_printable(notebook.origin))
        if not result.is_open:
            return result

        in_doubt = [
            id for id in judgment.missing if disagreements or list_doubts(notebook, replace(judgment, missing=[id]))
        ]
        return replace(result, in_doubt=in_doubt)

    def _list_parameters(self, job: _Job, notebook: Notebook) -> Sequence[Numbers]:
        """Return the exercise parameters to try, of which the best result counts."""
        if self.settings.numbers is not None:
            return [select_parameters(self.settings.numbers, notebook.lesson)]
        if not is_keyed(notebook.lesson, self.settings, self.enrollment):
            return [self.enrollment.parameters.get(notebook.lesson, {})]

        def find(seeds: Sequence[str]) -> list[Numbers]:
            variants = [derive_parameters(self.settings.key, seed, notebook.lesson) for seed in seeds]
            return list({repr(variant): variant for variant in variants}.values())

        legacy_seeds = [] if notebook.is_individual and job.seeds else job.legacy_seeds
        variants = find(job.seeds + legacy_seeds)
        if stated := [variant for variant in variants if variant == notebook.parameters]:
            return stated
        if not job.seeds:  # The instructor has accepted the author, whose handout is from no known roster.
            return [complete_parameters(notebook.parameters, notebook.lesson) or {}]
        if notebook.parameters is not None:  # They are another student's, or have been edited.
            return variants[:1]
        # The setup cell was deleted. A handout was most likely exported from the first or the latest roster.
        return find(job.seeds + legacy_seeds[:1] + legacy_seeds[-1:])
