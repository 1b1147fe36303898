"""`muster hosts`. All of it runs on the operator's machine."""
