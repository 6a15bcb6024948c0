"""Count the instructions of a plain task; see ``plain.py``."""

from bench.instructions.plain import main

main()
