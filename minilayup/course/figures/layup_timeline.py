"""The figure of lesson 09: timelines of DDP and LayUp on the same workers and network."""

from .browser import Living


class LayUpTimeline(Living):
    """The browser figure of lesson 09: timelines of DDP and LayUp on the same workers and network."""

    module = "layup_timeline"
