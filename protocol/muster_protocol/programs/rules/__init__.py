"""The rules that a declaration must follow. Each `why_...` returns one line for the user, or "" if
its rules hold. `programs.declare` applies them, whichever client has sent the program."""
