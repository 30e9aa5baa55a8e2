"""Support code for the course notebooks: lessons, exercise checks and stored results.

>>> from minilayup import course
>>> lesson = course.open("03")
>>> check, reveal = lesson.check, lesson.reveal
"""

from .exercise import Exercise, Verdict
from .lesson import Lesson, open
from .listing import Listing
from .resources import alone, small_task, stored

__all__ = ["Exercise", "Lesson", "Listing", "Verdict", "alone", "open", "small_task", "stored"]
