"""`muster run --deps`: finds the code and the requirements of a program, and resolves them."""
