"""An import path of release 0.3.0, which pickles contain: see `muster.entry_points`."""

from muster_protocol.programs.records import AgentCode, Container, DataRules, Health, Program, Task

__all__ = ["AgentCode", "Container", "DataRules", "Health", "Program", "Task"]
