"""The promised names of what is in `_frame_batcher`. muster itself does not import this module."""

from muster.runtime._frame_batcher import TOGETHER_BYTES_MAX, WAITING_BYTES_MAX, FrameSink
from muster.runtime._frame_batcher import FrameBatcher as TurnSender
from muster.runtime._frame_batcher import InlineBatcher as InlineSender

__all__ = ["TOGETHER_BYTES_MAX", "WAITING_BYTES_MAX", "FrameSink", "InlineSender", "TurnSender"]
