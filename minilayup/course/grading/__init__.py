"""Handouts and automatic grading for the course.

Each submitted notebook runs in a separate Jupyter kernel, the lesson's checks evaluate its answers, and a grade book
stores the results.
"""
