"""Notices that a debugger has paused a thread of this process.

Python has no interface for that. `sys.gettrace` knows only the calling thread, and coverage tools
set it, too. So this looks for the function in which a debugger waits for its user.
"""

from __future__ import annotations

import sys
import traceback
from typing import Final

PROMPTS: Final = (("pdb", "interaction"), ("pydevd", "do_wait_suspend"))
"""Their modules and names. ipdb and pytest use pdb; VS Code and PyCharm use pydevd."""


def is_paused() -> bool:
    """Whether any thread waits at a breakpoint."""
    return any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) in PROMPTS
        for newest in sys._current_frames().values()  # noqa: SLF001 (a documented function)
        for frame, _ in traceback.walk_stack(newest)
    )
