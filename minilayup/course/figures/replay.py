"""The main job's race, replayed: what its report opens with."""

from __future__ import annotations

from .browser import Living


class Replay(Living):
    """Four workers train together, and one of them is slow: who has learned enough first?"""

    module = "replay"

    def page(self) -> str:
        """The figure as a piece of an HTML page; it begins by itself."""
        start = 'for (const play of document.querySelectorAll(".minilayup-living .play")) play.click();'
        return f'{super().page()}\n<script type="module">{start}</script>'
